// Helpers of the live page. Keys and values are untrusted, so they become text nodes, never markup.

export const $ = (id) => document.getElementById(id);
export const html = (tag, ...rest) => fill(document.createElement(tag), ...rest);
export const svg = (tag, ...rest) => fill(document.createElementNS($("ring").namespaceURI, tag), ...rest);
// Built from the origin, because fetch() rejects a URL with credentials, which the page's own URL may contain.
export const url = (path, query) => new URL(`live/${path}?${new URLSearchParams(query)}`, location.origin + location.pathname);
export const fragment = (place) => `#${new URLSearchParams(Object.entries(place).filter(([, value]) => value))}`;
export const folderOf = (key) => key.match(/^.*(?:[/:]|\|\|)/s)?.[0] ?? "";

const FOLLOWED_BYTES_MAX = 64 * 1024; // only the version of a larger value is polled, because a query sends the value between its replicas
export const isLarge = (item) => item?.bytes > FOLLOWED_BYTES_MAX;

// The characters that kvnode.util.sanitize escapes in a line: they are invisible, or reorder the text around them.
const CONTROLS = /[\x00-\x08\x0a-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ud800-\udfff]/gu;
export const escaped = (text) => text.replace(CONTROLS, (found) => (found === "\n" ? "\\n" : `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`));

/** Set attributes and append children. All visible text passes through here, and is escaped. */
export function fill(element, attributes, ...children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.setAttribute(name, name === "title" ? escaped(value) : value);
  }
  element.append(...children.map((child) => (typeof child === "string" ? escaped(child) : child)));
  return element;
}

/** Return an element that shows a key, a name or a value exactly. Spaces at its ends are marked, to make them visible. */
export function exact(text) {
  const start = text.length - text.trimStart().length;
  const end = Math.max(start, text.trimEnd().length);
  const marked = (spaces) => (spaces ? [html("span", { class: "spaces" }, spaces)] : []);
  return html("bdi", {}, ...marked(text.slice(0, start)), text.slice(start, end), ...marked(text.slice(end)));
}

/** Replace the children only if they changed, which preserves a selection and avoids screen reader repeats. */
export function show(element, ...children) {
  const next = fill(element.cloneNode(), {}, ...children);
  if (!next.isEqualNode(element)) element.replaceChildren(...next.childNodes);
}

export const report = (id, kind, text) => show(fill($(id), { class: kind }), text);

/** Give `list` one child per item, reusing its existing children. */
export function showEach(list, items, make, update) {
  while (list.children.length > items.length) list.lastElementChild.remove();
  while (list.children.length < items.length) list.append(make());
  items.forEach((item, at) => update(list.children[at], item, at));
}

export const number = (value) => value?.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 }) ?? "–";

export const clockTime = (at = Date.now()) => new Date(at).toLocaleTimeString();

export function size(bytes) {
  if (bytes === null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/**
 * Send a request to the gateway and return the response. On failure, throw an Error with the gateway's message.
 * Its `isRefusal` is true if the request is known to have had no effect, and its `isPermanent` if a retry is useless.
 */
export async function request(path, query, options) {
  const response = await fetch(url(path, query), options).catch(() => null);
  if (!response) throw new Error("the gateway is not responding");
  if (response.ok) return response;
  const { message } = await response.json().catch(() => ({}));
  const isPermanent = response.status < 500;
  const isRefusal = isPermanent || (response.status === 503 && Boolean(message));
  throw Object.assign(new Error(message ?? `the gateway returned ${response.status} ${response.statusText}`), { isRefusal, isPermanent });
}
