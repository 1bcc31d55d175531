// The card with each replica's version of one key, as in `kvnode explain`.

import { answered, ask, drawOrigin, isOverdue } from "./answers.js";
import { $, exact, html, show } from "./common.js";

const TONES = { current: "good", stale: "warn", unknown: "warn", down: "bad" };
const IDLE_UPDATES = 15; // between two queries while no node reports a change

let activity, idleUpdates;
let shown = null; // the store and the key, whether a query is pending, the last answer, and its newest ETag

const items = (lines) => lines.map((line) => html("li", {}, line));

function row([node, state, ...rest]) {
  const cells = [html("b", {}, node), html("span", { class: "state" }, state), ...rest.map(exact)];
  return html("tr", { class: TONES[state] }, ...cells.map((cell) => html("td", {}, cell)));
}

function draw(details, ...children) {
  show($("copies"), ...children);
  show($("details").lastElementChild, ...items(details));
  $("details").hidden = !details.length;
  drawOrigin($("replicas-origin"));
}

/** Show the replicas of a key from now on. `onNewest` gets their newest ETag after each query, and whether it has changed. */
export function showReplicas(store, key, onNewest) {
  if (store !== shown?.store || key !== shown.key) draw([], html("p", { class: "quiet" }, "Querying the replicas…"));
  shown = { store, key, onNewest };
  show($("replicas-of"), "of ", exact(key), " in ", exact(store));
  return query();
}

/** Return whether to query again after an update with `nodes`. Queries count as requests, so an idle cluster gets few. */
export function isQueryDue(nodes) {
  const before = activity;
  activity = JSON.stringify(nodes.map((node) => [node.state, node.degraded, node.peers, node.syncs, node.keys, node.repairs, node.read_repairs]));
  idleUpdates = activity === before ? idleUpdates + 1 : -1; // one more query follows, because commits arrive late
  return idleUpdates % IDLE_UPDATES <= 0;
}

/** Query again after an update, if the cluster has changed. For a large value, only a change of a node's state counts. */
export function refreshReplicas({ isDue, isLarge }) {
  if (shown?.answer && !shown.isPending && ((isDue && !isLarge) || isOverdue(shown.answer, { isLarge }))) query();
}

async function query() {
  const mine = shown;
  mine.isPending = true;
  const answer = await ask("explain", { store: mine.store, key: mine.key });
  Object.assign(mine, { isPending: false, answer });
  if (shown !== mine) return;
  if (answer.error) return draw([], html("p", { class: "bad" }, answer.error.message));
  const { headers, rows, notes, title, details, etag, replied, replicas, at } = answer;
  const head = html("tr", {}, ...headers.map((name) => html("th", {}, name)));
  draw(details, html("table", {}, head, ...rows.map(row)), html("ul", {}, ...items(notes)), html("p", { class: "quiet" }, title));
  drawOrigin($("replicas-origin"), { origin: answered(replied, replicas, "replica"), at, isPartial: replied < replicas });
  const hasChanged = mine.etag !== undefined && mine.etag !== etag;
  mine.etag = etag;
  mine.onNewest(etag, hasChanged);
}
