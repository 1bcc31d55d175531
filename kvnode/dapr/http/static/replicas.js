// The card with each replica's version of one key, as in `kvnode explain`.

import { $, exact, html, request, show } from "./common.js";

const TONES = { current: "good", stale: "warn", unknown: "warn", down: "bad" };
const IDLE_UPDATES = 15; // between two queries while no node reports a change

let activity, idleUpdates;
let shown = null; // the store and the key, whether a query is pending, and what to call with the newest ETag

const items = (lines) => lines.map((line) => html("li", {}, line));

function row([node, state, ...rest]) {
  const cells = [html("b", {}, node), html("span", { class: "state" }, state), ...rest.map(exact)];
  return html("tr", { class: TONES[state] }, ...cells.map((cell) => html("td", {}, cell)));
}

function draw(details, ...children) {
  show($("copies"), ...children);
  show($("details").lastElementChild, ...items(details));
  $("details").hidden = !details.length;
}

/** Show the replicas of a key from now on. `onNewest` gets their newest ETag after each query. */
export function showReplicas(store, key, onNewest) {
  if (store !== shown?.store || key !== shown.key) draw([], html("p", { class: "quiet" }, "Querying the replicas…"));
  shown = { store, key, onNewest };
  show($("replicas-of"), "of ", exact(key), " in ", exact(store));
  refreshReplicas();
}

/** Return whether to query again after an update with `nodes`. Queries count as requests, so an idle cluster gets few. */
export function isQueryDue(nodes) {
  const before = activity;
  activity = JSON.stringify(nodes.map((node) => [node.state, node.degraded, node.peers, node.syncs, node.keys, node.repairs, node.read_repairs]));
  idleUpdates = activity === before ? idleUpdates + 1 : -1; // one more query follows, because commits arrive late
  return idleUpdates % IDLE_UPDATES <= 0;
}

export async function refreshReplicas() {
  const mine = shown;
  if (!mine || mine.isPending) return;
  mine.isPending = true;
  const reply = await request("explain", { store: mine.store, key: mine.key }).then((response) => response.json()).catch((error) => error);
  mine.isPending = false;
  if (shown !== mine) return;
  if (reply instanceof Error) return draw([], html("p", { class: "bad" }, reply.message));
  const head = html("tr", {}, ...reply.headers.map((name) => html("th", {}, name)));
  draw(reply.details, html("table", {}, head, ...reply.rows.map(row)), html("ul", {}, ...items(reply.notes)), html("p", { class: "quiet" }, reply.title));
  mine.onNewest(reply.etag);
}
