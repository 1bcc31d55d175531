// The key browser: a page of keys by prefix, and the value of the open key. See key_browser.py.
// The URL's fragment names the store, the prefix and the open key, so links and the Back button work.

import { $, escaped, exact, fill, html, request, show, showEach, size } from "./common.js";
import { isQueryDue, refreshReplicas, showReplicas } from "./replicas.js";

const INDENT_MAX = 20; // levels; without a limit, formatted text grows with the square of the depth
const FOLLOWED_KEYS_MAX = 20; // the list of a larger store is read only on request
const FOLLOWED_BYTES_MAX = 64 * 1024; // a larger value is not polled, because each query sends it between its replicas
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g;
const FOLDER = /.*?(?:[/:]|\|\|)|.+/gs;

let listing = { store: "", prefix: "", tokens: [""] }; // one token for each page up to the current one
let rows = [];
let opened = null; // the key in the editor: its store, its key unless it is new, and its description if it exists
let stores = [];
let sizes = {}; // N, W and R by store
let keyCount; // of the listed store, at the last update

function duration(seconds) {
  if (seconds === null) return "none";
  const [unit, name] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(seconds / unit)} ${name}`;
}

/** Indent JSON, or remove its spaces. Numbers and strings stay as written, whereas parsing would round large integers. */
function layOut(text, isIndented) {
  try {
    JSON.parse(text);
  } catch {
    return text; // removing spaces could make it valid, as in [1 2]
  }
  let depth = 0;
  const newLine = (step) => `\n${"  ".repeat(Math.min(INDENT_MAX, (depth += step)))}`;
  return text.replace(JSON_TOKEN, (token) => {
    if (token[0] === '"') return token;
    if (token.length > 1 || !isIndented) return token.replace(/\s/g, "");
    if ("[{".includes(token)) return token + newLine(1);
    if ("]}".includes(token)) return newLine(-1) + token;
    return token === "," ? token + newLine(0) : token === ":" ? ": " : "";
  });
}

const abridged = (etag) => etag.replace(/A{12,}/, "…"); // a run of zeros would push the distinctive part out of view
const isLarge = (item) => item?.bytes > FOLLOWED_BYTES_MAX;
const folderOf = (key) => key.match(/^.*(?:[/:]|\|\|)/s)?.[0] ?? "";
const reveal = (id) => $(id).scrollIntoView({ block: "nearest" });
const report = (id, kind, text) => show(fill($(id), { class: kind }), text);
const json = async (...call) => (await request(...call)).json();

// -- the address

export const fragment = (place) => `#${new URLSearchParams(Object.entries(place).filter(([, value]) => value))}`;

/** Go to a store, prefix and key. Going to the current ones reads them again. */
function go(place) {
  if (fragment(place) !== location.hash) history.pushState(null, "", fragment(place));
  follow(place.key ? "key" : "list");
  if (place.key) reveal("replicas-card");
}

/** Show what the address names. `again` is the part to read even if it has not changed. A search keeps the editor. */
function follow(again) {
  const { store = stores[0], prefix = "", key } = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  let listed = Promise.resolve();
  if (again === "list" || store !== listing.store || prefix !== listing.prefix) {
    $("key").value = prefix;
    listed = list({ store, prefix, tokens: [""] });
    offerStores([]);
    json("stores").then(offerStores, () => {}); // the list reports an outage
  }
  if (location.hash && !again) listed.then(() => reveal(key ? "replicas-card" : "keys-card")); // the user followed a link
  if (key && (again === "key" || store !== opened?.store || key !== opened.key)) read(store, key);
}

export const openKey = (store, key) => go({ store, prefix: store === listing.store ? listing.prefix : "", key });

/** Add stores to the menu. None is removed, so that a store stays selected after its last key is deleted. */
export function offerStores(names) {
  const isFirst = !stores.length;
  stores = [...new Set([...stores, ...names])];
  const offered = [...new Set([...stores, listing.store])].filter(Boolean);
  showEach($("store"), offered, () => html("option", {}), (option, name) => show(fill(option, { value: name }), name.replaceAll(" ", "\u00a0"))); // a menu trims ordinary spaces
  if ($("store").value !== listing.store) $("store").value = listing.store;
  if (isFirst && stores.length) follow();
}

function drawSizes() {
  const { n, w, r } = (Object.hasOwn(sizes, listing.store) ? sizes[listing.store] : sizes.default) ?? {};
  const part = (text, meaning) => html("span", {}, html("b", {}, text), ` ${meaning}`);
  show(fill($("sizes"), { title: `Store ${listing.store}` }), ...(n ? [part(`N=${n}`, "replicas"), part(`W=${w}`, "per write"), part(`R=${r}`, "per read")] : []));
}

/** Follow an update of the cluster's state. The editor is left alone, because it may hold unsaved text. */
export function refreshKeys(state) {
  sizes = state.sizes;
  drawSizes();
  const isDue = isQueryDue(state.nodes);
  if (isDue && !isLarge(opened)) refreshReplicas();
  const before = keyCount;
  keyCount = state.usage?.stores.find(({ store }) => store === listing.store)?.keys;
  if (isDue || keyCount !== before) relist();
}

// -- the list

function relist() {
  if (listing.page && keyCount <= FOLLOWED_KEYS_MAX && !rows.some(isLarge)) list(listing);
}

/** Show the replicas of a key, and notice when its newest version changes. */
function watch(store, key) {
  let before;
  showReplicas(store, key, (etag) => {
    if (before !== undefined && before !== etag) relist();
    before = etag;
    $("outdated").hidden = !opened?.etag || !etag || etag === opened.etag;
  });
}

function drawRows() {
  const cell = (name, text, title = "") => html("td", { class: name, title }, exact(text));
  const make = () => html("tr", {}, html("td", {}, html("button", {})));
  const { store, prefix, tokens, page } = listing;
  const parent = $("folders").checked ? folderOf(prefix) : "";
  $("keys").hidden = !rows.length;
  showEach($("keys").tBodies[0], rows, make, (line, { folder, key = folder, ...row }) => {
    show(fill(line.querySelector("button"), { title: key }), exact((key.startsWith(parent) && key.slice(parent.length)) || key));
    fill(line, { class: folder ? "folder" : "", "aria-current": !folder && opened?.store === store && opened.key === key });
    while (line.cells.length > 1) line.deleteCell(1);
    if (folder) line.append(cell("value", "folder"), cell("ttl", ""), cell("etag", ""));
    else line.append(cell("value", row.preview, size(row.bytes)), cell("ttl", duration(row.ttl_s)), cell("etag", abridged(row.etag), row.etag));
    line.onclick = () => go(folder ? { store, prefix: folder } : { store, prefix, key });
  });
  const isAll = tokens.length === 1 && !page.token;
  const none = !isAll ? `Page ${tokens.length} is empty now.` : prefix ? "No key that you may read starts with this prefix." : "This store has no keys that you may read.";
  report("keys-note", page.error ? "bad" : "quiet", page.error?.message ?? (rows.length ? `Page ${tokens.length}, as of ${page.time}` : none));
}

function drawPath({ store, prefix }) {
  const parts = prefix.match(FOLDER) ?? [];
  const link = (text, count) => html("a", { href: fragment({ store, prefix: parts.slice(0, count).join("") }) }, exact(text));
  show($("path"), ...[store, ...parts].map(link));
}

async function list({ store, prefix, tokens }) {
  const next = (listing = { store, prefix, tokens, page: null });
  report("keys-note", "quiet", "Reading…");
  drawPath(next);
  drawSizes();
  const page = await json("keys", { store, prefix, token: tokens.at(-1), folders: $("folders").checked }).catch((error) => ({ keys: [], error }));
  if (listing !== next) return; // a later search has begun
  [listing.page, rows] = [{ ...page, time: new Date().toLocaleTimeString() }, page.keys];
  drawRows();
  const first = rows.find((row) => row.key && !isLarge(row));
  if (!opened && first) watch(store, first.key);
  $("new").hidden = !page.may_create;
  $("earlier").disabled = tokens.length < 2;
  $("earlier").onclick = () => list({ ...next, tokens: tokens.slice(0, -1) });
  $("later").disabled = !page.token;
  $("later").onclick = () => list({ ...next, tokens: [...tokens, page.token] });
}

const search = () => go({ store: $("store").value, prefix: $("key").value });

// -- the open key

/** Empty the key's card for `next`: a key, or a store alone for a new key. */
function begin(next, note) {
  opened = next;
  show($("open-key"), next.key ? exact(next.key) : "New key", html("small", {}, exact(next.store)));
  fill($("link"), { href: fragment({ store: next.store, prefix: folderOf(next.key ?? ""), key: next.key }) }).hidden = !next.key;
  $("editor").hidden = !next.etag; // hiding it after a save would take the keyboard focus from its button
  $("outdated").hidden = true;
  report("key-note", "quiet", note);
  if (listing.page) drawRows();
}

const isJson = () => (opened.kind ?? $("kind").value) === "json";

function drawValue(text) {
  $("formatting").hidden = !isJson();
  $("value").value = isJson() && $("format").checked ? layOut(text, true) : text;
  $("value").rows = Math.min(18, Math.max(5, $("value").value.split("\n").length));
}

/** Show `opened` in the editor, with the controls that apply to it. */
function drawEditor() {
  const { etag = "", value = "", kind, bytes, ttl_s, read_only, may_delete } = opened;
  const isShown = { editor: true, naming: !etag, version: etag, reload: etag, save: !read_only, compacting: !read_only, delete: may_delete };
  for (const [id, shown] of Object.entries(isShown)) $(id).hidden = !shown;
  $("name").disabled = Boolean(etag);
  $("value").readOnly = Boolean(read_only);
  Object.assign($("ttl"), { value: ttl_s ?? "", disabled: Boolean(read_only), placeholder: etag ? "none" : "the store's default" });
  show($("save"), etag ? "Save" : "Create");
  show($("value-kind"), etag ? `Value (${kind === "json" ? "JSON" : kind}, ${size(bytes)})` : "Value");
  show($("etag"), etag);
  drawValue(value);
}

/** Show `item`, or the absence of the key if it is null, in the editor and in the list. */
function drawItem(store, key, item, note) {
  if (store === listing.store) rows = rows.flatMap((row) => (row.key === key ? (item ?? []) : row));
  begin({ store, key, ...item }, note);
  if (item) drawEditor();
}

async function read(store, key) {
  begin({ store, key }, "Reading…");
  watch(store, key);
  const mine = opened;
  const item = await json("key", { store, key }).catch((error) => error);
  if (opened !== mine) return;
  if (item instanceof Error) report("key-note", "bad", item.message);
  else drawItem(store, key, item, item ? item.read_only : "This key does not exist.");
}

/** Change the open key on condition of its ETag, or create it. After a failure, the editor keeps what was typed. */
async function change(method, query, body, done) {
  const mine = opened;
  const { store, key = $("name").value, etag } = mine;
  if (mine.isChanging) return; // a second click would conflict with the first
  mine.isChanging = true;
  report("key-note", "quiet", "Writing…");
  try {
    const response = await request("key", { store, key, ...(etag ? { etag } : { create: true }), ...query }, { method, body });
    const item = response.status === 204 ? null : await response.json();
    if (opened !== mine) return;
    drawItem(store, key, item, done);
    watch(store, key);
    if (etag) return;
    history.pushState(null, "", fragment({ store, prefix: listing.prefix, key }));
    list(listing);
  } catch (error) {
    const doubt = error.isRefusal ? "" : `; the change may or may not have been made, so ${etag ? "reload" : "open"} the key to find out`;
    if (opened === mine) report("key-note", "bad", error.message + doubt);
  } finally {
    mine.isChanging = false;
  }
}

addEventListener("popstate", () => stores.length && follow());
$("search").onsubmit = (event) => {
  event.preventDefault();
  search();
};
$("store").onchange = search;
$("folders").onchange = () => list({ ...listing, tokens: [""] });
$("open").onclick = () => ($("key").value ? openKey($("store").value, $("key").value) : $("key").focus());
$("reload").onclick = () => read(opened.store, opened.key);
$("new").onclick = () => {
  begin({ store: listing.store }, "");
  drawEditor();
  $("name").value = listing.prefix;
  $("name").focus();
};
$("kind").onchange = () => drawValue($("value").value);
$("format").onchange = () => {
  const [typed, stored] = [$("value").value, opened.value ?? ""];
  drawValue(layOut(typed, false) === layOut(stored, false) ? stored : layOut(typed, false));
};
$("editor").onsubmit = (event) => {
  event.preventDefault();
  const typed = $("ttl").value;
  const ttl = typed === "" ? (opened.etag ? "never" : "keep") : Number(typed) === opened.ttl_s ? "keep" : typed;
  const body = isJson() && $("format").checked ? layOut($("value").value, false) : $("value").value;
  change("PUT", { kind: isJson() ? "json" : "text", ttl }, body, opened.etag ? "Saved." : "Created.");
};
$("delete").onclick = () => {
  const where = `the store ${opened.store} of the cluster ${$("cluster").textContent} at ${location.host}`;
  if (confirm(escaped(`Delete ${opened.key} from ${where}?`))) change("DELETE", {}, null, "Deleted.");
};
