// The card of the open key, in which its value is shown, edited, created and deleted. See key_browser.py.
// The card follows the key's version, unless the user is in its fields, and then it says that it is outdated.
// Reading again never replaces what the user has typed, and the card asks before another key replaces it.

import { answered, ask, drawOrigin, isOverdue, secondsLeft } from "./answers.js";
import { $, escaped, exact, fill, folderOf, fragment, html, isLarge, report, request, show, size, url } from "./common.js";

const INDENT_MAX = 20; // levels; without a limit, formatted text grows with the square of the depth
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g;

/**
 * The key in the editor: its `store`, and its `key` unless it is new. `shown` is the answer that the card shows, which
 * has an `etag` if the key exists. `latest` is the last answer, which may be an error or a version that is not shown.
 * `whyAbsent` is set if the card has seen the key expire, or has deleted it. `newest` is the last answer of the replicas'
 * card, and `followedEtag` the last of its ETags for which the key was read again.
 */
export let opened = null;
/** What the rest of the page does when the card shows another answer, and when the user has changed the key. */
export const listeners = { onShown() {}, onChanged() {} };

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

const isJson = () => (opened.shown.kind ?? $("kind").value) === "json";
const hasCrlf = ({ kind, value }) => kind === "text" && value.includes("\r\n");
const typedValue = () => (isJson() ? layOut($("value").value, false) : $("value").value);
const isExpiring = () => opened.shown.ttl_s && secondsLeft(opened.shown.ttl_s, opened.shown.at) <= 1; // a TTL is rounded up
const isEdited = () => !$("editor").hidden && (opened.isTtlEdited || typedValue() !== opened.uneditedValue);
const isInUse = () => isEdited() || [$("value"), $("ttl")].includes(document.activeElement);

/** Return whether the editor may be emptied. If it has an unsaved edit, the user decides. */
export const mayLeave = () => !isEdited() || confirm(escaped(`Discard your unsaved changes to ${opened.key ?? "the new key"}?`));

// -- drawing

/** Empty the card for a key, or for a new key if `key` is undefined. */
function begin(store, key) {
  opened = { store, key, shown: {} };
  show($("open-key"), key ? exact(key) : "New key", html("small", {}, exact(store)));
  fill($("link"), { href: fragment({ store, prefix: folderOf(key ?? ""), key }) }).hidden = !key;
  fill($("download"), { href: url("download", { store, key }) });
  $("editor").hidden = $("outdated").hidden = $("download").hidden = true;
  report("key-note", "quiet", key ? "Reading…" : "");
  drawOrigin($("key-origin"));
  listeners.onShown();
}

function drawValue(text) {
  $("formatting").hidden = !isJson();
  $("value").value = isJson() && $("format").checked ? layOut(text, true) : text;
  $("value").rows = Math.min(18, Math.max(5, $("value").value.split("\n").length));
}

/** Show the value in the editor, with the controls that apply to it. */
function drawEditor() {
  const { etag = "", value = "", kind, bytes, ttl_s, at, read_only, may_delete } = opened.shown;
  const isShown = { editor: true, naming: !etag, version: etag, reload: etag, save: !read_only, compacting: !read_only, delete: may_delete };
  for (const [id, shown] of Object.entries(isShown)) $(id).hidden = !shown;
  $("name").disabled = Boolean(etag);
  $("value").readOnly = Boolean(read_only);
  Object.assign($("ttl"), { value: secondsLeft(ttl_s, at) ?? "", disabled: Boolean(read_only), placeholder: etag ? "none" : "the store's default" });
  show($("save"), etag ? "Save" : "Create");
  const type = kind === "json" ? "JSON" : hasCrlf(opened.shown) ? "text with CRLF" : kind;
  show($("value-kind"), etag ? `Value (${type}, ${size(bytes)})` : "Value");
  show($("etag"), etag);
  drawValue(value);
  Object.assign(opened, { uneditedValue: typedValue(), isTtlEdited: false });
}

/** Say who gave the answer that is shown. If a later read has failed, that answer stays, and grows older. */
function drawKeyOrigin() {
  const { at, replied, replicas } = opened.shown;
  const { error } = opened.latest;
  const origin = at && (replicas ? answered(replied, replicas, "replica") : "Changed here");
  const remark = error ? `reading again failed: ${error.message}` : opened.newest?.is_writing && "a write is in progress";
  drawOrigin($("key-origin"), { origin, at, isPartial: error || replied < replicas, remark });
}

/** Show the value in `answer`, or the absence of the key. */
function drawAnswer(answer, note) {
  opened.shown = answer;
  $("outdated").hidden = true;
  $("editor").hidden = $("download").hidden = !answer.etag;
  if (answer.etag) {
    opened.whyAbsent = "";
    drawEditor();
  }
  report("key-note", "quiet", note);
  listeners.onShown();
}

function absence({ replied, replicas }) {
  if (isExpiring() && $("outdated").hidden) opened.whyAbsent = "This key has expired.";
  if (opened.whyAbsent) return opened.whyAbsent;
  return replied < replicas ? "The replicas that answered do not have this key, but the others may." : "This key does not exist.";
}

// -- reading

/** Read the open key, and show the answer unless that would replace an edit. */
async function read() {
  const mine = opened;
  const { store, key, shown } = mine;
  mine.isReading = true;
  const answer = await ask("key", { store, key });
  mine.isReading = false;
  if (opened !== mine || mine.shown !== shown || mine.isChanging) return; // the user's own change is newer
  mine.latest = answer;
  if (answer.error) {
    if (!shown.at) report("key-note", "bad", answer.error.message);
  } else if (answer.etag && answer.etag === shown.etag) {
    mine.shown = answer; // drawing it would reset the selection and an edit
  } else if (isEdited()) {
    $("outdated").hidden = false;
  } else {
    drawAnswer(answer, answer.etag ? answer.read_only : absence(answer));
  }
  drawKeyOrigin();
}

export function openInEditor(store, key) {
  begin(store, key);
  return read();
}

export function newKey(store, prefix) {
  begin(store);
  drawEditor();
  $("name").value = prefix;
  $("name").focus();
}

const isIdle = () => opened?.latest && !opened.isReading && !opened.isChanging;

/** Read the open key again if the cluster has changed since its last answer. */
export function refreshEditor() {
  if (isIdle() && isOverdue(opened.latest, { isLarge: isLarge(opened.shown) })) read();
  else followNewest();
}

/** Note an answer of the replicas' card about a key. */
export function noteNewest(store, key, answer) {
  if (store !== opened?.store || key !== opened.key) return;
  opened.newest = answer;
  if (opened.latest) drawKeyOrigin();
  followNewest();
}

/** Read the key if its replicas have another version. Once is enough, because a tombstone's ETag is never shown. */
function followNewest() {
  if (!isIdle() || !opened.newest || isExpiring()) return;
  const { etag } = opened.newest;
  if (etag === (opened.shown.etag ?? "")) {
    $("outdated").hidden = true;
    opened.followedEtag = etag;
  } else if (etag !== opened.followedEtag) {
    if (isInUse()) $("outdated").hidden = false;
    else {
      opened.followedEtag = etag;
      read();
    }
  }
}

/** Show what remains of the TTL. At its end, read the key, because someone may have renewed it. */
export function countDownEditor() {
  if (!opened?.shown.ttl_s) return;
  const left = secondsLeft(opened.shown.ttl_s, opened.shown.at);
  if (!opened.isTtlEdited && document.activeElement !== $("ttl")) $("ttl").value = left || "";
  $("ttl").placeholder = left ? "none" : "expired";
  if (isIdle() && secondsLeft(opened.latest.ttl_s, opened.latest.at) === 0) read();
}

// -- writing

/** Return the text of each field that differs from what was `sent`. A write can take seconds, and the user may type on. */
function typedSince(sent) {
  const typed = {};
  if (typedValue() !== sent.value) typed.value = $("value").value;
  if (opened.isTtlEdited && $("ttl").value !== sent.ttl) typed.ttl = $("ttl").value;
  return typed;
}

/** Put the result of `typedSince` back into the editor, as an edit of the version that has just been written. */
function restoreEdit(typed, done) {
  for (const [id, text] of Object.entries(typed)) $(id).value = text;
  opened.isTtlEdited = "ttl" in typed;
  if (isEdited()) report("key-note", "cause", `${done} What you have typed since then is not saved.`);
}

/** Change the open key on condition of its ETag, or create it. After a failure, the editor keeps what was typed. */
async function change(method, query, body, done) {
  const mine = opened;
  const { store, key = $("name").value, shown: { etag } } = mine;
  if (mine.isChanging) return; // a second click would conflict with the first
  mine.isChanging = true;
  const sent = { value: typedValue(), ttl: $("ttl").value };
  report("key-note", "quiet", "Writing…");
  try {
    const response = await request("key", { store, key, ...(etag ? { etag } : { create: true }), ...query }, { method, body });
    const item = response.status === 204 ? {} : await response.json();
    if (opened !== mine) return;
    const typed = typedSince(sent);
    if (!etag) begin(store, key);
    // The reply to a write counts no replicas. It is overdue, so that the next update reads the key.
    Object.assign(opened, { latest: { ...item, at: Date.now() }, newest: null });
    if (!item.etag) opened.whyAbsent = done;
    drawAnswer(opened.latest, done);
    if (item.etag) restoreEdit(typed, done);
    drawKeyOrigin();
    listeners.onChanged({ isNew: !etag });
  } catch (error) {
    const doubt = error.isRefusal ? "" : `; the change may or may not have been made, so ${etag ? "reload" : "open"} the key to find out`;
    if (opened === mine) report("key-note", "bad", error.message + doubt);
  } finally {
    mine.isChanging = false;
  }
}

addEventListener("beforeunload", (event) => isEdited() && event.preventDefault());
$("kind").onchange = () => drawValue($("value").value);
$("ttl").oninput = () => (opened.isTtlEdited = true);
$("format").onchange = () => {
  const [typed, stored] = [$("value").value, opened.shown.value ?? ""];
  drawValue(layOut(typed, false) === layOut(stored, false) ? stored : layOut(typed, false));
};
$("editor").onsubmit = (event) => {
  event.preventDefault();
  const ttl = !opened.isTtlEdited ? "keep" : $("ttl").value || (opened.shown.etag ? "never" : "keep");
  const text = isJson() && $("format").checked ? typedValue() : $("value").value;
  const body = hasCrlf(opened.shown) ? text.replaceAll("\n", "\r\n") : text; // a text area has only line feeds
  change("PUT", { kind: isJson() ? "json" : "text", ttl }, body, opened.shown.etag ? "Saved." : "Created.");
};
$("delete").onclick = () => {
  const where = `the store ${opened.store} of the cluster ${$("cluster").textContent} at ${location.host}`;
  if (confirm(escaped(`Delete ${opened.key} from ${where}?`))) change("DELETE", {}, null, "Deleted.");
};
