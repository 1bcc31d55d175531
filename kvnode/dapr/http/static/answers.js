// Says how old a card's answer is and who gave it, and decides when a card must read again.
//
// An *answer* is a reply of the gateway, or an `error`, with the time `at` which it was requested. A reply about a key says
// how many of its `replicas` have `replied`.

import { fill, html, request, show } from "./common.js";

const READ_TIMEOUT_MS = 30000;
const RETRY_MS = 10000; // after an outage or a missing replica, while no node changes its state
const RECENT_S = 5; // more than the time between two updates, so that a current card does not flicker

let changes = 0; // counts the changes of the nodes' states
let states, hasJustChanged;

/** Note an update with `nodes`, or the loss of the gateway with none. A change makes every earlier answer overdue. */
export function noteNodes(nodes) {
  const before = states;
  states = JSON.stringify(nodes.map((node) => [node.state, node.incarnation, node.degraded, node.peers, node.hints > 0]));
  const hasChanged = before !== undefined && states !== before;
  if (hasChanged || hasJustChanged) changes++; // twice, because a node reports its state before reads are routed to it
  hasJustChanged = hasChanged;
}

/** Read from the gateway, and return the answer. A change of state during the read makes the answer overdue at once. */
export async function ask(path, query, method = "GET") {
  const askedAfter = changes;
  const at = Date.now();
  const options = { method, signal: AbortSignal.timeout(READ_TIMEOUT_MS) };
  const reply = await request(path, query, options).then((response) => response.json()).catch((error) => ({ error }));
  return { ...reply, askedAfter, at };
}

/** Return whether to read again. An answer with a large value is not repeated merely because it lacks a replica. */
export function isOverdue({ askedAfter, at, error, replied, replicas }, { isLarge }) {
  const mayImprove = error ? !error.isPermanent : replied < replicas && !isLarge;
  return askedAfter !== changes || (mayImprove && Date.now() - at >= RETRY_MS);
}

export function duration(seconds) {
  const [unit, name] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(seconds / unit)} ${name}`;
}

/** Return the seconds that remain of the TTL of a key that was read `at` a time, or null if it has no TTL. */
export const secondsLeft = (ttl_s, at) => (ttl_s ? Math.max(0, ttl_s - Math.floor((Date.now() - at) / 1000)) : null);

function ago(at) {
  const seconds = (Date.now() - at) / 1000;
  return seconds < RECENT_S ? "just now" : `${duration(seconds)} ago`;
}

export const answered = (count, total, noun) => `${count} of ${total} ${noun}${total === 1 ? "" : "s"} answered`;

/** Fill a card's line, as in "2 of 3 nodes answered just now; n1 is missing". Without an `origin`, hide it. */
export function drawOrigin(line, { origin, at, isPartial, remark } = {}) {
  fill(line, { class: isPartial ? "origin warn" : "origin" }).hidden = !origin;
  if (origin) show(line, `${origin} `, html("time", { "data-at": at }, ago(at)), remark ? `; ${remark}` : "");
}

/** Fill the line of a card that shows the whole cluster. `missing` names those of `count` nodes that did not reply. */
export function drawNodesOrigin(line, count, missing, at) {
  const remark = missing.length && `${missing.join(", ")} ${missing.length > 1 ? "are" : "is"} missing`;
  drawOrigin(line, { origin: answered(count - missing.length, count, "node"), at, isPartial: missing.length, remark });
}

export function drawAges() {
  for (const age of document.querySelectorAll("time[data-at]")) show(age, ago(age.dataset.at));
}
