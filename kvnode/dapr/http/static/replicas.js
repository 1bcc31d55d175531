// The card with each replica's version of one key, as in `kvnode explain`, and with a read of the user's choice.

import { answered, ask, drawOrigin, isOverdue } from "./answers.js";
import { $, clockTime, exact, fill, html, isLarge, show, showEach } from "./common.js";

const TONES = { current: "good", writing: "busy", stale: "warn", unknown: "warn", down: "bad" };
const IDLE_UPDATES = 15; // between two queries while no node reports a change

let activity, idleUpdates;
let shown = null; // the store and the key, whether a query is pending, the last answer, its newest ETag, and a `fingerprint`

const items = (lines) => lines.map((line) => html("li", {}, line));

function row([node, state, ...rest]) {
  const cells = [html("b", {}, node), html("span", { class: "state" }, state), ...rest.map(exact)];
  return html("tr", { class: TONES[state] }, ...cells.map((cell) => html("td", {}, cell)));
}

function draw(details, ...children) {
  show($("copies"), ...children);
  show($("details").lastElementChild, ...items(details));
  $("details").hidden = !details.length;
  $("reading").hidden = !$("copies").querySelector("table");
  drawOrigin($("replicas-origin"));
}

/** Show the replicas of a key from now on. `onNewest` gets each answer, and whether its newest ETag has changed. */
export function showReplicas(store, key, onNewest) {
  if (store !== shown?.store || key !== shown.key) {
    draw([], html("p", { class: "quiet" }, "Querying the replicas…"));
    $("got").hidden = true;
  }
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

/** Query again after an update, if the cluster has changed. */
export function refreshReplicas({ isDue }) {
  if (!shown?.answer || shown.isPending) return;
  if (isOverdue(shown.answer, { isLarge: isLarge(shown.answer) })) query();
  else if (isDue) isLarge(shown.answer) ? queryIfChanged() : query();
}

/** Ask only for the versions, and query if they have changed. They come first, so that no change falls between the two. */
async function queryIfChanged() {
  const mine = shown;
  mine.isPending = true;
  const { fingerprint, at } = await ask("versions", { store: mine.store, key: mine.key });
  mine.isPending = false;
  if (shown !== mine) return;
  if (!fingerprint || fingerprint !== mine.fingerprint) return query(fingerprint);
  const { replied, replicas } = mine.answer;
  drawOrigin($("replicas-origin"), { origin: `${replied} of ${replicas} confirmed these versions`, at, isPartial: replied < replicas });
}

async function query(fingerprint) {
  const mine = shown;
  mine.isPending = true;
  const answer = await ask("explain", { store: mine.store, key: mine.key });
  Object.assign(mine, { isPending: false, answer, fingerprint });
  if (shown !== mine) return;
  if (answer.error) return draw([], html("p", { class: "bad" }, answer.error.message));
  const { headers, rows, notes, title, details, etag, replied, replicas, at } = answer;
  const head = html("tr", {}, ...headers.map((name) => html("th", {}, name)));
  draw(details, html("table", {}, head, ...rows.map(row)), html("ul", {}, ...items(notes)), html("p", { class: "quiet" }, title));
  offerReads(rows.map(([node]) => node));
  drawOrigin($("replicas-origin"), { origin: answered(replied, replicas, "replica"), at, isPartial: replied < replicas });
  const hasChanged = mine.etag !== undefined && mine.etag !== etag;
  mine.etag = etag;
  mine.onNewest(answer, hasChanged);
}

// -- a read of the user's choice

/** Fill the menu. An option's value is the query of its read. */
function offerReads(nodes) {
  const reads = [
    ...nodes.toSorted().map((at) => [{ at }, `R=1, from ${at}`]),
    ...nodes.slice(1).map((_, index) => [{ r: index + 2 }, `R=${index + 2}`]),
    [{}, "strong"],
  ];
  showEach($("level"), reads, () => html("option", {}), (option, [query, name]) => show(fill(option, { value: JSON.stringify(query) }), name));
}

$("reading").onsubmit = async (event) => {
  event.preventDefault();
  const { store, key } = shown;
  const { value, text } = $("level").selectedOptions[0];
  const { error, etag, preview, is_cut, at } = await ask("get", { store, key, ...JSON.parse(value) }, "POST");
  if (store !== shown.store || key !== shown.key) return;
  const result = error ? [`failed: ${error.message}`] : ["returned ", etag ? exact(preview + (is_cut ? "…" : "")) : "nothing"];
  show(fill($("got"), { class: error ? "bad" : "" }), `At ${clockTime(at)}, get (${text}) `, ...result);
  $("got").hidden = false;
  showReplicas(store, key, shown.onNewest);
};
