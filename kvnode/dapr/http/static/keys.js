// The key browser: a page of keys by prefix, and the value and replicas of the open key. See key_browser.py.

import { $, fill, html, request, show, showEach, size } from "./common.js";

let listing = { store: "", prefix: "", tokens: [""] }; // one token for each page up to the current one
let rows = [];
let opened = null; // the open key: its store and key and, if it exists, the fields of its description
let stores = [];

function duration(seconds) {
  if (seconds === null) return "none";
  const [unit, name] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(seconds / unit)} ${name}`;
}

const abridged = (etag) => etag.replace(/A{12,}/, "…"); // a run of zeros would push the distinctive part out of view
const report = (id, kind, text) => show(fill($(id), { class: kind }), text);
const json = async (...call) => (await request(...call)).json();

/** Add stores to the menu. None is removed, so that a store stays selected after its last key is deleted. */
export function offerStores(names) {
  stores = [...new Set([...stores, ...names])];
  showEach($("store"), stores, () => html("option", {}), (option, name) => show(fill(option, { value: name }), name));
  if (!listing.store && stores.length) search();
}

// -- the list

function drawRows() {
  const cell = (name, text, title = "") => html("td", { class: name, title }, html("bdi", {}, text));
  const make = () => html("tr", {}, html("td", {}, html("button", {})));
  $("keys").hidden = !rows.length;
  showEach($("keys").tBodies[0], rows, make, (line, row) => {
    const button = line.querySelector("button");
    show(fill(button, { title: row.label }), html("bdi", {}, row.label));
    fill(line, { "aria-current": opened?.store === listing.store && opened.key === row.key });
    while (line.cells.length > 1) line.deleteCell(1);
    line.append(cell("value", row.preview, size(row.bytes)), cell("ttl", duration(row.ttl_s)), cell("etag", abridged(row.etag), row.etag));
    line.onclick = () => openKey(listing.store, row.key);
  });
}

async function list(next) {
  listing = next;
  const { store, prefix, tokens } = next;
  const page = await json("keys", { store, prefix, token: tokens.at(-1) }).catch((error) => ({ keys: [], error }));
  if (listing !== next) return; // a later search has begun
  rows = page.keys;
  drawRows();
  const summary = rows.length ? `Page ${tokens.length}` : prefix ? "No key starts with this prefix." : "This store has no keys.";
  report("keys-note", page.error ? "bad" : "quiet", page.error?.message ?? summary);
  $("earlier").disabled = tokens.length < 2;
  $("earlier").onclick = () => list({ ...next, tokens: tokens.slice(0, -1) });
  $("later").disabled = !page.token;
  $("later").onclick = () => list({ ...next, tokens: [...tokens, page.token] });
}

function search() {
  list({ store: $("store").value, prefix: $("key").value, tokens: [""] });
  json("stores").then(offerStores, () => {}); // the list reports an outage
}

// -- the open key

/** Show `item`, or the absence of the key if it is null, in the editor and in the list. */
function drawItem(store, key, item) {
  opened = { store, key, ...item };
  $("editor").hidden = !item;
  if (item) {
    Object.assign($("value"), { value: item.value, readOnly: Boolean(item.read_only) });
    Object.assign($("ttl"), { value: item.ttl_s ?? "", disabled: Boolean(item.read_only) });
    $("save").disabled = Boolean(item.read_only);
    show($("value-kind"), `Value (${item.kind === "json" ? "JSON" : item.kind}, ${size(item.bytes)})`);
    show($("etag"), item.etag);
  }
  if (store === listing.store) rows = rows.flatMap((row) => (row.key === key ? (item ?? []) : row));
  drawRows();
}

export async function openKey(store, key) {
  const mine = (opened = { store, key });
  show($("open-key"), html("bdi", {}, key), html("small", {}, store));
  $("editor").hidden = true;
  report("key-note", "quiet", "Reading…");
  $("key-card").scrollIntoView({ block: "nearest" });
  const item = await json("key", { store, key }).catch((error) => error);
  if (opened !== mine) return;
  if (item instanceof Error) report("key-note", "bad", item.message);
  else {
    drawItem(store, key, item);
    report("key-note", "quiet", item ? item.read_only : "This key does not exist.");
  }
  explain(store, key); // also without a quorum, when it is most useful
}

async function explain(store, key) {
  const waiting = html("p", { class: "quiet" }, "Querying the replicas…");
  const row = (tag, cells) => html("tr", {}, ...cells.map((cell) => html(tag, {}, cell)));
  $("copies").replaceChildren(waiting); // a later query removes this placeholder, so a late response is discarded
  try {
    const { title, headers, rows, notes } = await json("explain", { store, key });
    const table = html("table", {}, row("th", headers), ...rows.map((cells) => row("td", cells)));
    waiting.replaceWith(html("p", {}, title), table, html("ul", { class: "quiet" }, ...notes.map((note) => html("li", {}, note))));
  } catch (error) {
    waiting.replaceWith(html("p", { class: "bad" }, error.message));
  }
}

/** Change the open key on condition of its ETag. After a failure, the editor keeps what was typed. */
async function change(method, query, body, done) {
  const mine = opened;
  const { store, key, etag } = mine;
  report("key-note", "quiet", "Writing…");
  try {
    const response = await request("key", { store, key, etag, ...query }, { method, body });
    const item = response.status === 204 ? null : await response.json();
    if (opened !== mine) return;
    drawItem(store, key, item);
    report("key-note", "quiet", done);
    explain(store, key);
  } catch (error) {
    if (opened === mine) report("key-note", "bad", error.message);
  }
}

$("search").onsubmit = (event) => {
  event.preventDefault();
  search();
};
$("store").onchange = search;
$("open").onclick = () => openKey($("store").value, $("key").value);
$("reload").onclick = () => openKey(opened.store, opened.key);
$("editor").onsubmit = (event) => {
  event.preventDefault();
  const typed = $("ttl").value;
  const ttl = typed === "" ? "never" : Number(typed) === opened.ttl_s ? "keep" : typed;
  change("PUT", { kind: opened.kind, ttl }, $("value").value, "Saved.");
};
$("delete").onclick = () => {
  if (confirm(`Delete ${opened.label} from the store ${opened.store}?`)) change("DELETE", {}, null, "Deleted.");
};
