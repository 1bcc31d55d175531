// Helpers of the live page. Keys and values are untrusted, so they become text nodes, never markup.

export const $ = (id) => document.getElementById(id);
export const html = (tag, ...rest) => fill(document.createElement(tag), ...rest);
export const svg = (tag, ...rest) => fill(document.createElementNS($("ring").namespaceURI, tag), ...rest);
// Built from the origin, because fetch() rejects a URL with credentials, which the page's own URL may contain.
export const url = (path, query) => new URL(`live/${path}?${new URLSearchParams(query)}`, location.origin + location.pathname);

export function fill(element, attributes, ...children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}

/** Replace the children only if they changed, which preserves a selection and avoids screen reader repeats. */
export function show(element, ...children) {
  const next = fill(element.cloneNode(), {}, ...children);
  if (!next.isEqualNode(element)) element.replaceChildren(...next.childNodes);
}

/** Give `list` one child per item, reusing its existing children. */
export function showEach(list, items, make, update) {
  while (list.children.length > items.length) list.lastElementChild.remove();
  while (list.children.length < items.length) list.append(make());
  items.forEach((item, at) => update(list.children[at], item, at));
}

export const number = (value) => value?.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 }) ?? "–";

export function size(bytes) {
  if (bytes === null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Send a request to the gateway and return the response. On failure, throw an Error with the gateway's message. */
export async function request(path, query, options) {
  const response = await fetch(url(path, query), options).catch(() => null);
  if (!response) throw new Error("the gateway is not responding");
  if (response.ok) return response;
  throw new Error((await response.json().catch(() => ({}))).message ?? `the gateway returned ${response.status} ${response.statusText}`);
}
