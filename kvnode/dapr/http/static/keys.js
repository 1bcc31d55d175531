// The key browser: a page of keys by prefix, from which the editor and the replicas' card get their key. See key_browser.py.
// The URL's fragment names the store, the prefix and the open key, so links work. `key_store` names the key's store if the
// list shows another. The history's state has the page of the list, so the Back button and a reload return to it.

import { ask, drawOrigin, duration, isOverdue, secondsLeft } from "./answers.js";
import { $, exact, fill, folderOf, fragment, html, isLarge, report, request, show, showEach, size } from "./common.js";
import { countDownEditor, listeners, mayLeave, newKey, noteNewest, opened, openInEditor, refreshEditor } from "./editor.js";
import { isQueryDue, refreshReplicas, showReplicas } from "./replicas.js";

const FOLLOWED_KEYS_MAX = 20; // the list of a larger store does not follow writes, but offers to read again
const FOLDER = /.*?(?:[/:]|\|\|)|.+/gs;

// `tokens` has one token for each page up to the current one. Once `page` has its answer, `keyCount` is the store's
// number of keys at that time.
let listing = { store: "", prefix: "", tokens: [""] };
let rows = [];
let stores = [];
let sizes = {}; // N, W and R by store
let usage = []; // of the largest stores, at the last update

const abridged = (etag) => etag.replace(/A{12,}/, "…"); // a run of zeros would push the distinctive part out of view
const reveal = (id) => $(id).scrollIntoView({ block: "nearest" });
const keyCount = () => usage.find(({ store, complete }) => store === listing.store && complete)?.keys;

// -- the address

/** Add the open key to a list's place, so that a reload keeps the key open. */
function withOpenKey({ store, prefix }) {
  return { store, prefix, key: opened?.key, key_store: opened?.key && opened.store !== store && opened.store };
}

/** Go to a store and prefix, and to the first page of their list. */
function goToList(place) {
  const address = withOpenKey(place);
  remember(address, [""], { isNew: fragment(address) !== location.hash });
  $("key").value = place.prefix;
  readStores();
  return turnTo({ ...place, tokens: [""] });
}

/** Open a key, and move the focus and the view to its value. Opening the current key reads it again. */
export async function openKey(store, key) {
  if (!mayLeave()) return;
  const isListed = store === listing.store;
  const place = { store, prefix: isListed ? listing.prefix : "", key };
  remember(place, isListed ? listing.tokens : [""], { isNew: fragment(place) !== location.hash });
  followList(place);
  const reading = read(store, key);
  $("open-key").focus();
  await reading;
  if (document.activeElement === $("open-key")) reveal($("editor").hidden ? "key-note" : "value");
}

/** Put a place and the page of its list into the browser's history. */
function remember(place, tokens, { isNew }) {
  history[isNew ? "pushState" : "replaceState"]({ tokens, hasFolders: $("folders").checked }, "", place && fragment(place));
}

/** Show the list that the history names, and return a promise for it, unless it is shown already. */
function followList({ store, prefix }) {
  const { tokens = [""], hasFolders = $("folders").checked } = history.state ?? {};
  const isSameList = store === listing.store && prefix === listing.prefix && hasFolders === $("folders").checked;
  if (isSameList && tokens.at(-1) === listing.tokens.at(-1)) return null;
  $("key").value = prefix;
  $("folders").checked = hasFolders;
  readStores();
  return turnTo({ store, prefix, tokens });
}

/** Show what the address names, after a link, the Back button or a reload. An address without a key keeps the editor. */
async function followAddress() {
  const { store = stores[0], prefix = "", key, key_store = store } = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const listed = followList({ store, prefix });
  const isOpening = key && (key_store !== opened?.store || key !== opened.key) && mayLeave();
  if (isOpening) read(key_store, key);
  else if (opened) remember(withOpenKey({ store, prefix }), listing.tokens, { isNew: false });
  if (!location.hash) return;
  await listed;
  if (isOpening) reveal("replicas-card");
  else focusList();
}

// -- the stores

/** Add stores to the menu. None is removed, so that a store stays selected after its last key is deleted. */
function offerStores(names) {
  stores = [...new Set([...stores, ...names])];
  const offered = [...new Set([...stores, listing.store])].filter(Boolean);
  showEach($("store"), offered, () => html("option", {}), (option, name) => show(fill(option, { value: name }), name.replaceAll(" ", "\u00a0"))); // a menu trims ordinary spaces
  if ($("store").value !== listing.store) $("store").value = listing.store;
}

/** Ask for all stores, because an update names only the largest. The list reports an outage. */
const readStores = () => request("stores").then((response) => response.json()).then(offerStores, () => {});

function drawSizes() {
  const { n, w, r } = (Object.hasOwn(sizes, listing.store) ? sizes[listing.store] : sizes.default) ?? {};
  const part = (text, meaning) => html("span", {}, html("b", {}, text), ` ${meaning}`);
  show(fill($("sizes"), { title: `Store ${listing.store}` }), ...(n ? [part(`N=${n}`, "replicas"), part(`W=${w}`, "per write"), part(`R=${r}`, "per read")] : []));
}

// -- following the cluster

/** Follow an update of the cluster's state. */
export function refreshKeys(state) {
  const countBefore = keyCount();
  sizes = state.sizes;
  usage = state.usage?.stores ?? usage;
  offerStores([...state.stores, ...[...usage, ...state.hot].map(({ store }) => store)]);
  if (!listing.store && stores.length) followAddress();
  drawSizes();
  const isDue = isQueryDue(state.nodes);
  refreshReplicas({ isDue });
  refreshEditor();
  if (!listing.page) return;
  listing.keyCount ??= keyCount();
  drawListNote();
  drawListOrigin(listing.page);
  if (isOverdue(listing.page, { isLarge: rows.some(isLarge) })) list(listing);
  else if (isDue || keyCount() !== countBefore) followWrites();
}

const isFollowed = () => Math.min(listing.keyCount, keyCount()) <= FOLLOWED_KEYS_MAX && !rows.some(isLarge);

function followWrites() {
  if (listing.page && isFollowed()) list(listing);
}

/** Show what remains of each TTL. */
export function countDown() {
  rows.forEach((row, at) => show($("keys").tBodies[0].rows[at].querySelector(".ttl"), exact(ttlOf(row))));
  countDownEditor();
}

/** Show the replicas of a key, and notice when its newest version changes. */
function watch(store, key) {
  return showReplicas(store, key, (answer, hasChanged) => {
    if (hasChanged) followWrites();
    noteNewest(store, key, answer);
  });
}

const read = (store, key) => Promise.all([openInEditor(store, key), watch(store, key)]);

// -- the list

function ttlOf({ folder, ttl_s, at }) {
  const left = secondsLeft(ttl_s, at);
  return folder ? "" : left === null ? "none" : left ? duration(left) : "expired";
}

function drawRows() {
  const cell = (name, text, title = "") => html("td", { class: name, title }, exact(text));
  const make = () => html("tr", {}, html("td", {}, html("button", {})));
  const { store, prefix } = listing;
  const parent = $("folders").checked ? folderOf(prefix) : "";
  $("keys").hidden = !rows.length;
  showEach($("keys").tBodies[0], rows, make, (line, row) => {
    const { folder, key = folder } = row;
    show(fill(line.querySelector("button"), { title: key }), exact((key.startsWith(parent) && key.slice(parent.length)) || key));
    fill(line, { class: folder ? "folder" : "", "aria-current": !folder && opened?.store === store && opened.key === key });
    while (line.cells.length > 1) line.deleteCell(1);
    if (folder) line.append(cell("value", "folder"), cell("ttl", ""), cell("etag", ""));
    else line.append(cell("value", row.preview, size(row.bytes)), cell("ttl", ttlOf(row)), cell("etag", abridged(row.etag), row.etag));
    line.onclick = () => (folder ? goToList({ store, prefix: folder }).then(focusList) : openKey(store, key));
  });
}

function drawListNote() {
  const { prefix, tokens, page } = listing;
  const isAll = tokens.length === 1 && !page.token;
  const none = !isAll ? `Page ${tokens.length} is empty now.` : prefix ? "No key that you may read starts with this prefix." : "This store has no keys that you may read.";
  const text = rows.length ? `Page ${tokens.length}${page.token ? ", and more follow" : ""}.` : none;
  if (page.error) report("keys-note", "bad", page.error.message);
  else if (listing.keyCount !== (keyCount() ?? listing.keyCount)) report("keys-note", "cause", `${text} The number of keys has changed.`);
  else report("keys-note", "quiet", text);
}

/** Say who gave the list. Its names come from one replica, because comparing several would repair a stale one. */
function drawListOrigin({ error, replied, replicas, at }) {
  const origin = !error && `Names from 1 of ${replicas} replica${replicas === 1 ? "" : "s"}${replied ? ` and values from ${replied}` : ""},`;
  drawOrigin($("keys-origin"), { origin, at, isPartial: replied && replied < replicas, remark: !isFollowed() && "refresh to see later writes" });
}

function drawPath({ store, prefix }) {
  const parts = prefix.match(FOLDER) ?? [];
  const link = (text, count) => html("a", { href: fragment({ store, prefix: parts.slice(0, count).join("") }) }, exact(text));
  show($("path"), ...[store, ...parts].map(link));
}

/** Read a page of the list, and show it. Return false if a later search has replaced it. */
async function list({ store, prefix, tokens }) {
  const next = (listing = { store, prefix, tokens, page: null });
  next.keyCount = keyCount();
  const page = await ask("keys", { store, prefix, token: tokens.at(-1), folders: $("folders").checked });
  if (listing !== next) return false;
  listing.page = page;
  rows = (page.keys ?? []).map((row) => ({ ...row, at: page.at }));
  drawRows();
  drawListNote();
  drawListOrigin(page);
  const first = rows.find((row) => row.key && !isLarge(row));
  if (!opened && first) watch(store, first.key);
  $("new").hidden = !page.may_create;
  $("earlier").disabled = tokens.length < 2;
  $("earlier").onclick = () => turnPage(tokens.slice(0, -1), $("earlier"));
  $("later").disabled = !page.token;
  $("later").onclick = () => turnPage([...tokens, page.token], $("later"));
  return true;
}

/** Show another page of the list. */
async function turnTo(wanted) {
  const listed = list(wanted);
  $("earlier").onclick = $("later").onclick = null; // their tokens are those of the former page
  report("keys-note", "quiet", "Reading…");
  offerStores([]);
  drawPath(wanted);
  drawSizes();
  await listed;
}

async function turnPage(tokens, button) {
  remember(null, tokens, { isNew: false });
  await turnTo({ ...listing, tokens });
  revealList();
  if (button.disabled) focusList(); // a disabled button loses the focus
}

/** Scroll to the top of the list, unless that is in view. A page of keys can be taller than the window. */
function revealList() {
  const { top } = $("keys-card").getBoundingClientRect();
  if (top < 0 || top > innerHeight / 2) $("keys-card").scrollIntoView();
}

function focusList() {
  revealList();
  ($("keys").querySelector("button") ?? $("keys-note")).focus();
}

listeners.onShown = () => {
  const { store, key, shown } = opened;
  if (!listing.page) return;
  if (shown.at && store === listing.store) rows = rows.flatMap((row) => (row.key !== key ? row : shown.etag ? shown : []));
  drawRows();
};
listeners.onChanged = ({ isNew }) => {
  const { store, key } = opened;
  watch(store, key);
  if (!isNew) return;
  remember(withOpenKey(listing), listing.tokens, { isNew });
  list(listing);
};
addEventListener("popstate", () => stores.length && followAddress());
$("search").onsubmit = (event) => {
  event.preventDefault();
  goToList({ store: $("store").value, prefix: $("key").value });
};
$("store").onchange = () => goToList({ store: $("store").value, prefix: "" });
$("folders").onchange = () => {
  remember(null, [""], { isNew: false });
  turnTo({ ...listing, tokens: [""] });
};
$("refresh").onclick = () => {
  report("keys-note", "quiet", "Reading…");
  readStores();
  list(listing);
};
$("open").onclick = () => ($("key").value ? openKey($("store").value, $("key").value) : $("key").focus());
$("reload").onclick = () => mayLeave() && read(opened.store, opened.key);
$("new").onclick = () => mayLeave() && newKey(listing.store, listing.prefix);
