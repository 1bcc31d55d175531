// Renders the events from dashboard.py.
// Buttons are updated in place, so that keyboard focus survives an update.

import { drawAges, drawNodesOrigin, drawOrigin, noteNodes } from "./answers.js";
import { refreshClients } from "./clients.js";
import { $, clockTime, exact, fill, fragment, html, number, report, request, show, showEach, size, svg, url } from "./common.js";
import { countDown, openKey, refreshKeys } from "./keys.js";

const HISTORY_MIN = 5;
const RETRY_MS = 3000;
const EVENT_TIMEOUT_MS = 10000;
const GAP_S = 30; // a chart draws no line across a longer time without a point
const NEARLY_FULL = 0.9;
const EVENTS_SHOWN = 6;
const HOT_ROWS_MAX = 16; // while the list keeps its order, it has old keys besides the gateway's eight
const MESH_NODES_MAX = 12; // with more nodes, only broken links are drawn
const LABELS = { kill: "Kill", restart: "Restart", pause: "Pause", resume: "Resume", cut: "Isolate", heal: "Heal" };

let points = []; // [Unix seconds, requests per second, p99 in milliseconds, errors per second], null if unknown
let events = []; // [Unix seconds, tone, description]
let hotKeys = []; // in the order in which they are shown
let source, timer;

// -- formatting helpers

const short = (value) => value.toLocaleString("en", { notation: "compact" });
const listItem = (text) => html("li", {}, ...text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part)));
const figures = (named) => Object.entries(named).map(([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value)));
// Node colours range from teal to violet, because red, amber and green indicate health.
const colour = (at, count) => `oklch(var(--lightness) 0.13 ${190 + (135 * at) / Math.max(1, count - 1)})`;
const stateOf = ({ state, degraded }) => (degraded && state === "serving" ? "degraded" : state);
const tone = (node) => ({ serving: "good", down: "bad", unreachable: "bad" })[stateOf(node)] ?? "warn";
const missingNodes = (nodes) => nodes.filter((node) => !node.peers).map(({ node }) => node);

// -- the cards

/** Say on each card of the whole cluster how many nodes gave its figures. */
function drawOrigins({ nodes }) {
  for (const line of document.querySelectorAll("[data-polled]")) drawNodesOrigin(line, nodes.length, missingNodes(nodes), Date.now());
}

function drawStatus(kind, headline, lines) {
  $("status").className = kind;
  show($("headline"), headline);
  show($("problems"), ...lines.map(listItem));
  document.title = `${headline} · kvnode`;
}

const polar = (radius, turn) => [radius * Math.sin(2 * Math.PI * turn), -radius * Math.cos(2 * Math.PI * turn)];

function* arcs(ring, nodes) {
  const copies = ring.arcs[0][0].length;
  const step = Math.min(10, 30 / copies);
  for (let copy = 0; copy < copies; copy++) {
    const [radius, width] = copy ? [186 - copy * step, step * 0.6] : [191, 16];
    let begin = 0, end = 0;
    for (const [index, [owners, count]] of ring.arcs.entries()) {
      end += count;
      if (ring.arcs[index + 1]?.[0][copy] === owners[copy]) continue;
      const [from, to] = [begin, end].map((partition) => partition / ring.partitions - 0.5 / nodes.length);
      const gap = Math.min(0.002, (to - from) / 8);
      const at = nodes.findIndex(({ node }) => node === owners[copy]);
      const d = `M${polar(radius, from + gap)}A${radius},${radius} 0 ${+(to - from - 2 * gap > 0.5)} 1 ${polar(radius, to - gap)}`;
      const title = svg("title", {}, `${owners[copy]}: ${copy ? `replica ${copy + 1}` : "primary"} of ${end - begin} partitions`);
      yield svg("path", { d, "stroke-width": width, class: nodes[at]?.peers ? "" : "offline", "--node": colour(at, nodes.length) }, title);
      begin = end;
    }
  }
}

function* links(nodes, places) {
  for (const [i, one] of nodes.entries()) {
    for (const [j, other] of nodes.slice(0, i).entries()) {
      const isUp = one.peers?.[other.node] === "up" && other.peers?.[one.node] === "up";
      const kind = isUp ? "up" : one.peers && other.peers ? "broken" : "offline";
      const [x1, y1, x2, y2] = [...places[i], ...places[j]];
      if (kind === "broken" || nodes.length <= MESH_NODES_MAX) yield svg("line", { x1, y1, x2, y2, class: kind });
    }
  }
}

function drawRing({ ring, nodes, epoch }) {
  const scale = Math.min(1, 8 / nodes.length);
  const places = nodes.map((_, at) => polar(nodes.length > 1 ? 146 - 36 * scale : 0, at / nodes.length));
  const label = (text, y, most) => svg("text", { y, "font-size": Math.min(most, 100 / text.length) }, text);
  const discs = nodes.map((node, at) => {
    const transform = `translate(${places[at]}) scale(${scale})`;
    const attributes = { transform, class: `${tone(node)} ${node.peers ? "" : "offline"}`, "--node": colour(at, nodes.length) };
    return svg("g", attributes, svg("circle", { r: 35 }), label(node.node, -1, 17), label(stateOf(node), 15, 12));
  });
  show($("ring"), ...(ring ? arcs(ring, nodes) : []), ...links(nodes, places), ...discs);
  const outdated = ring?.epoch < epoch ? `; outdated, the nodes have epoch ${epoch}` : "";
  show($("ring-summary"), ring ? `${number(ring.partitions)} partitions, epoch ${ring.epoch}${outdated}` : "");
}

function drawChart(id, column) {
  const now = points.at(-1)[0];
  const minutes = Math.max(1, Math.ceil((now - points[0][0]) / 60));
  const peak = Math.max(...points.map((point) => point[column]));
  const every = $(id).clientWidth / minutes < 64 ? 2 : 1; // minutes between labels
  const unit = 10 ** Math.floor(Math.log10(peak || 1));
  const top = unit * [1, 2, 4, 6, 8, 10].find((factor) => factor * unit >= peak);
  const [left, right, bottom] = [36, $(id).clientWidth, $(id).clientHeight - 18];
  const x = (age) => right - ((right - left) * age) / (60 * minutes);
  const y = (value) => bottom - ((bottom - 8) * value) / top;
  const parts = [0, top / 2, top].flatMap((value) => [
    svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, short(value)),
  ]);
  for (let ago = 0; ago <= minutes; ago += every) {
    parts.push(svg("text", { x: x(60 * ago), y: bottom + 17, "text-anchor": ago ? "middle" : "end" }, ago ? `−${ago} min` : "now"));
  }
  const runs = [[]]; // without requests there is no latency, and the line has a gap
  for (const [at, point] of points.entries()) {
    if (point[column] === null || point[0] - points[at - 1]?.[0] > GAP_S) runs.push([]);
    if (point[column] !== null) runs.at(-1).push([x(now - point[0]), y(point[column])]);
  }
  for (const run of runs.filter((found) => found.length)) {
    parts.push(svg("polygon", { points: [run[0][0], bottom, run, run.at(-1)[0], bottom] }), svg("polyline", { points: [run[0], run] }));
  }
  for (const [at, kind, text] of events.filter(([at]) => now - at <= 60 * minutes)) {
    const marker = [svg("title", {}, text), svg("line", { y1: 4, y2: bottom }), svg("circle", { cy: 2, r: 4 })];
    parts.push(svg("g", { class: `marker ${kind}`, transform: `translate(${x(now - at)})` }, ...marker));
  }
  $(id).setAttribute("aria-label", `At most ${number(peak)} in the last ${minutes} min`);
  show($(id), ...parts);
  show($(`${id}-now`), number(points.at(-1)[column]));
}

function drawCharts() {
  if (!points.length) return;
  drawChart("rate", 1);
  drawChart("p99", 2);
  show($("p99-period"), points.length > 1 ? `p99 of the last ${Math.max(1, Math.round(points.at(-1)[0] - points.at(-2)[0]))} s` : "p99");
  drawChart("errors", 3);
}

function drawEvents() {
  const line = ([at, kind, text]) => html("li", { class: kind }, html("time", {}, clockTime(1000 * at)), text);
  show($("events"), ...events.slice(-EVENTS_SHOWN).reverse().map(line));
  $("no-events").hidden = events.length > 0;
  show($("no-events"), `The gateway has seen no node change its state since ${clockTime(1000 * points[0][0])}.`);
}

function drawNodes({ nodes, has_faults, quorums, survives }) {
  show($("tolerance"), ...[...quorums, ...survives].map(listItem));
  $("heal").hidden = !has_faults;
  showEach($("nodes"), nodes, () => $("node").content.firstElementChild.cloneNode(true), (row, node, at) => {
    fill(row, { class: tone(node), "--node": colour(at, nodes.length) });
    show(row.querySelector("b"), node.node);
    show(row.querySelector(".state"), stateOf(node));
    show(row.querySelector(".cause"), node.degraded);
    show(row.querySelector(".address"), node.address);
    show(row.querySelector(".zone"), node.zone ? `, zone ${/^[\w.-]+$/.test(node.zone) ? node.zone : JSON.stringify(node.zone)}` : "");
    const p99 = { [node.latency_period_s ? `p99, last ${node.latency_period_s} s` : "p99"]: node.p99_ms ? `${number(node.p99_ms)} ms` : "–" };
    show(row.querySelector("dl"), ...figures({ keys: number(node.keys), data: size(node.bytes), "requests/s": number(node.ops_per_s), ...p99 }));
    row.querySelector(".faults").hidden = !has_faults;
    const faults = [node.state === "down" ? "restart" : "kill", node.state === "paused" ? "resume" : "pause", "cut"];
    row.querySelectorAll("button").forEach((button, index) => {
      const what = faults[index];
      show(fill(button, { "aria-label": `${LABELS[what]} ${node.node}` }), LABELS[what]);
      button.disabled = node.state === "down" && what !== "restart";
      button.onclick = () => injectFault(what, node.node);
    });
  });
}

function drawRepair({ nodes, healing, tombstones }) {
  const missing = missingNodes(nodes);
  const atLeast = (count) => (missing.length ? "≥ " : "") + short(count);
  const total = (name) => atLeast(nodes.reduce((sum, node) => sum + node[name], 0));
  show($("repair-totals"), ...figures({ "pending hints": total("hints"), "keys repaired": total("repairs"), "read repairs": total("read_repairs"), tombstones: atLeast(tombstones) }));
  const notes = [...(missing.length ? [`The hints and repairs of ${missing.join(", ")} are missing from these figures.`] : []), ...healing];
  show($("repair-notes"), ...(notes.length ? notes.map(listItem) : [html("li", { class: "quiet" }, "No node reports a pending repair.")]));
}

function budget({ bytes, bytes_max, when_full, complete }) {
  if (!bytes_max) return ["none"];
  const used = bytes / bytes_max;
  const kind = when_full === "evict" || used < NEARLY_FULL ? "" : used < 1 ? "warn" : "bad"; // a full cache is normal
  const meter = html("span", { class: `meter ${kind}`, "--share": `${Math.min(100, 100 * used)}%` });
  return [meter, `${complete ? "" : "≥ "}${Math.floor(100 * used)}% of ${size(bytes_max)}, ${when_full === "evict" ? "evicts" : "refuses"} when full`];
}

function drawUsage({ usage, nodes }) {
  if (!usage) return; // the poll began before this page was opened, and the card keeps its age
  if (usage.missing) drawNodesOrigin($("usage-origin"), nodes.length, usage.missing, Date.now());
  else drawOrigin($("usage-origin"));
  $("usage-card").hidden = false;
  $("usage").hidden = !usage.stores.length;
  const make = () => html("tr", {}, html("td", {}, html("a", {})), ...Array.from({ length: 7 }, () => html("td", {})));
  showEach($("usage").tBodies[0], usage.stores, make, ({ cells: [name, ...cells] }, row) => {
    const mark = row.complete ? "" : "≥ ";
    const reads = row.hits + row.misses;
    const counts = [number(row.keys), size(row.bytes), number(row.tombstones)].map((text) => mark + text);
    const activity = [number(row.evictions), number(row.requests), reads ? `${number((100 * row.hits) / reads)}%` : "–"];
    show(fill(name.firstChild, { href: fragment({ store: row.store }) }), exact(row.store));
    [...counts, budget(row), ...activity].forEach((content, at) => show(cells[at], ...[content].flat()));
  });
  show($("usage-note"), ...(usage.note ? [listItem(usage.note)] : []));
}

/** Return the keys that are shown with their new rates, and then the new keys. A key that is no longer hot has no rate. */
function inShownOrder(hot) {
  const find = (keys, { store, key }) => keys.find((each) => each.store === store && each.key === key);
  const kept = hotKeys.map(({ store, key }) => find(hot, { store, key }) ?? { store, key });
  return [...kept, ...hot.filter((each) => !find(kept, each))].slice(0, HOT_ROWS_MAX);
}

function drawHot({ hot }) {
  hotKeys = $("hot").querySelector(":focus-visible") ? inShownOrder(hot) : hot; // the focused button must keep its key
  $("no-hot").hidden = hotKeys.length > 0;
  showEach($("hot"), hotKeys, () => html("li", {}, html("button", {})), ({ firstChild: button }, { store, key, per_s }) => {
    fill(button, { title: key, "--share": `${per_s ? (100 * per_s) / hot[0].per_s : 0}%` });
    show(button, exact(key), html("span", { class: "quiet" }, exact(store)), html("b", {}, per_s ? number(per_s) : "not hot"));
    button.onclick = () => openKey(store, key);
  });
}

function draw(state) {
  points = [...points, state.point].filter(([at]) => at <= state.point[0] && at > state.point[0] - 60 * HISTORY_MIN);
  events = state.events;
  Object.assign(document.querySelector("main"), { hidden: false, className: "" });
  show($("cluster"), state.cluster);
  show($("updated"), `as of ${clockTime()}`);
  if (state.well) drawStatus("good", "Healthy", [state.well]);
  else if (state.has_quorum) drawStatus("warn", state.is_only_catching_up ? "Catching up" : "Needs attention", state.problems);
  else drawStatus("bad", state.ring ? "Quorum lost" : "Ring unavailable", state.problems);
  noteNodes(state.nodes);
  for (const card of [drawOrigins, drawRing, drawCharts, drawNodes, drawRepair, drawEvents, drawUsage, drawHot, refreshKeys, refreshClients]) card(state);
  reconnectAfter(EVENT_TIMEOUT_MS + 250 * state.nodes.length); // a large cluster is polled less often
}

function drawError(reason) {
  document.querySelector("main").className = "stale";
  noteNodes([]);
  drawStatus("bad", "Disconnected", [reason]);
}

// -- the gateway

async function injectFault(what, node = "") {
  const tell = (kind, text) => report("outcome", kind, `${LABELS[what]} ${node || "the network"}: ${text}`);
  tell("quiet", "in progress…");
  await request(`faults/${what}`, { node }, { method: "POST" }).then(() => tell("quiet", `done at ${clockTime()}`), (error) => tell("bad", error.message));
}

/** Reconnect unless an event arrives within `ms`. EventSource hides the reason for a failure, so probe with fetch(). */
function reconnectAfter(ms) {
  clearTimeout(timer);
  timer = setTimeout(async () => {
    source.close();
    const probe = request("events", {}, { signal: AbortSignal.timeout(RETRY_MS) });
    drawError(await probe.then((response) => response.body.cancel()).then(() => "reconnecting", (error) => error.message));
    listen();
  }, ms);
}

/** Open the event stream. A hidden tab closes its stream, because a browser allows only six connections per host. */
function listen() {
  source?.close();
  clearTimeout(timer);
  if (document.hidden) {
    document.title = "kvnode";
    return;
  }
  source = new EventSource(url("events"));
  const on = (name, handle) => source.addEventListener(name, ({ data }) => handle(JSON.parse(data)));
  on("state", draw);
  on("trouble", drawError);
  on("history", (earlier) => {
    points = earlier;
    reconnectAfter(3 * EVENT_TIMEOUT_MS);
  });
  // The browser reopens a stream that has ended. Report an error only if that fails.
  source.onopen = () => source.addEventListener("error", () => reconnectAfter(RETRY_MS), { once: true });
  reconnectAfter(RETRY_MS);
}

$("no-scripts").remove();
$("heal").onclick = () => injectFault("heal");
setInterval(() => {
  if (document.hidden) return;
  drawAges();
  countDown();
}, 1000);
addEventListener("resize", drawCharts);
document.addEventListener("visibilitychange", () => {
  // A hidden tab gets no updates, so what it shows on its return is old until the next one.
  document.querySelector("main").className = "stale";
  drawStatus("", "Connecting", []);
  drawAges();
  noteNodes([]);
  listen();
});
listen();
