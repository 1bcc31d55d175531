// Draws what kvnode/dapr/live.py sends. Keys and values are strangers' text: they become text nodes, never markup.
// Buttons are changed in place, so that the keyboard's focus outlasts an update.

const HISTORY_MIN = 5;
const RETRY_MS = 3000;
const SILENCE_MS = 10000;
const MESH_NODES_MAX = 12; // of more nodes, only broken links are drawn
const LABELS = { kill: "Kill", restart: "Restart", pause: "Pause", resume: "Resume", cut: "Cut off", heal: "Heal" };

let points = []; // [Unix seconds, requests a second, p99 in milliseconds or null]
let source, timer;

// -- elements and words

const $ = (id) => document.getElementById(id);
const html = (tag, ...rest) => filled(document.createElement(tag), ...rest);
const svg = (tag, ...rest) => filled(document.createElementNS($("ring").namespaceURI, tag), ...rest);
// Without the password that the page's address may hold: fetch() refuses such an address.
const url = (path, query) => new URL(`live/${path}?${new URLSearchParams(query)}`, location.origin + location.pathname);

function filled(element, attributes, ...children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}

/** Replace the children only if they differ: a selection stays, and a screen reader does not repeat itself. */
function show(element, ...children) {
  const next = filled(element.cloneNode(), {}, ...children);
  if (!next.isEqualNode(element)) element.replaceChildren(...next.childNodes);
}

/** Give a list one child for each item, keeping those that it has. */
function showEach(list, items, make, update) {
  while (list.children.length > items.length) list.lastElementChild.remove();
  while (list.children.length < items.length) list.append(make());
  items.forEach((item, at) => update(list.children[at], item, at));
}

const number = (value) => value?.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 }) ?? "–";
const short = (value) => value.toLocaleString("en", { notation: "compact" });
const sentence = (text) => html("li", {}, ...text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part)));
const figures = (named) => Object.entries(named).map(([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value)));
// From teal to violet: red, amber and green say how a node is.
const colour = (at, count) => `oklch(var(--lightness) 0.13 ${190 + (135 * at) / Math.max(1, count - 1)})`;
const tone = ({ state }) => (state === "serving" ? "good" : ["down", "unreachable"].includes(state) ? "bad" : "warn");

function size(bytes) {
  if (bytes === null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// -- the cards

function drawVerdict(kind, headline, lines) {
  $("verdict").className = kind;
  show($("headline"), headline);
  show($("problems"), ...lines.map(sentence));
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
      const title = svg("title", {}, `${owners[copy]}: ${copy ? `copy ${copy + 1}` : "primary"} of ${end - begin} partitions`);
      yield svg("path", { d, "stroke-width": width, class: nodes[at]?.peers ? "" : "away", "--node": colour(at, nodes.length) }, title);
      begin = end;
    }
  }
}

function* links(nodes, places) {
  for (const [i, one] of nodes.entries()) {
    for (const [j, other] of nodes.slice(0, i).entries()) {
      const isUp = one.peers?.[other.node] === "up" && other.peers?.[one.node] === "up";
      const kind = isUp ? "up" : one.peers && other.peers ? "broken" : "away";
      const [x1, y1, x2, y2] = [...places[i], ...places[j]];
      if (kind === "broken" || nodes.length <= MESH_NODES_MAX) yield svg("line", { x1, y1, x2, y2, class: kind });
    }
  }
}

function drawRing({ ring, nodes }) {
  const scale = Math.min(1, 8 / nodes.length);
  const places = nodes.map((_, at) => polar(nodes.length > 1 ? 146 - 36 * scale : 0, at / nodes.length));
  const label = (text, y, most) => svg("text", { y, "font-size": Math.min(most, 100 / text.length) }, text);
  const discs = nodes.map((node, at) => {
    const transform = `translate(${places[at]}) scale(${scale})`;
    const look = { transform, class: `${tone(node)} ${node.peers ? "" : "away"}`, "--node": colour(at, nodes.length) };
    return svg("g", look, svg("circle", { r: 35 }), label(node.node, -1, 17), label(node.state, 15, 12));
  });
  show($("ring"), ...(ring ? arcs(ring, nodes) : []), ...links(nodes, places), ...discs);
  show($("ring-facts"), ring ? `${number(ring.partitions)} partitions, epoch ${ring.epoch}` : "");
}

function drawChart(id, column) {
  const now = points.at(-1)[0];
  const minutes = Math.max(1, Math.ceil((now - points[0][0]) / 60));
  const peak = Math.max(...points.map((point) => point[column]));
  const unit = 10 ** Math.floor(Math.log10(peak || 1));
  const top = unit * [1, 2, 4, 6, 8, 10].find((factor) => factor * unit >= peak);
  const [left, right, bottom] = [36, $(id).clientWidth, $(id).clientHeight - 18];
  const x = (age) => right - ((right - left) * age) / (60 * minutes);
  const y = (value) => bottom - ((bottom - 8) * value) / top;
  const parts = [0, top / 2, top].flatMap((value) => [
    svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, short(value)),
  ]);
  for (let ago = 0; ago <= minutes; ago++) {
    parts.push(svg("text", { x: x(60 * ago), y: bottom + 17, "text-anchor": ago ? "middle" : "end" }, ago ? `−${ago} min` : "now"));
  }
  const runs = [[]]; // without requests there is no latency, and the line has a gap
  for (const point of points) {
    if (point[column] === null) runs.push([]);
    else runs.at(-1).push([x(now - point[0]), y(point[column])]);
  }
  for (const run of runs.filter((found) => found.length)) {
    parts.push(svg("polygon", { points: [run[0][0], bottom, run, run.at(-1)[0], bottom] }), svg("polyline", { points: [run[0], run] }));
  }
  $(id).setAttribute("aria-label", `At most ${number(peak)} in the last ${minutes} min`);
  show($(id), ...parts);
  show($(`${id}-now`), number(points.at(-1)[column]));
}

function drawCharts() {
  if (!points.length) return;
  drawChart("rate", 1);
  drawChart("p99", 2);
}

function drawNodes({ nodes, has_faults }) {
  $("heal").hidden = !has_faults;
  showEach($("nodes"), nodes, () => $("node").content.firstElementChild.cloneNode(true), (row, node, at) => {
    filled(row, { class: tone(node), "--node": colour(at, nodes.length) });
    show(row.querySelector("b"), node.node);
    show(row.querySelector(".state"), node.state);
    show(row.querySelector(".address"), node.address);
    const p99 = number(node.p99_ms);
    show(row.querySelector("dl"), ...figures({ keys: number(node.keys), data: size(node.bytes), "requests/s": number(node.ops_per_s), "p99 ms": p99 }));
    row.querySelector(".faults").hidden = !has_faults;
    const faults = [node.state === "down" ? "restart" : "kill", node.state === "paused" ? "resume" : "pause", "cut"];
    row.querySelectorAll("button").forEach((button, index) => {
      const what = faults[index];
      show(filled(button, { "aria-label": `${LABELS[what]} ${node.node}` }), LABELS[what]);
      button.disabled = node.state === "down" && what !== "restart";
      button.onclick = () => hurt(what, node.node);
    });
  });
}

function drawHealing({ nodes, healing, tombstones }) {
  const total = (name) => short(nodes.reduce((sum, node) => sum + node[name], 0));
  show($("debts"), ...figures({ "hints owed": total("hints"), "keys repaired": total("repairs"), tombstones: short(tombstones) }));
  show($("healing"), ...(healing.length ? healing.map(sentence) : [html("li", { class: "quiet" }, "No node reports anything to heal.")]));
}

function drawHot({ hot, stores }) {
  showEach($("store"), stores, () => html("option", {}), (option, name) => show(filled(option, { value: name }), name));
  if ($("hot").querySelector(":focus-visible")) return; // Enter must choose the key that Tab has reached
  $("no-hot").hidden = hot.length > 0;
  showEach($("hot"), hot, () => html("li", {}, html("button", {})), ({ firstChild: button }, { store, key, label, per_s }) => {
    filled(button, { title: label, "--share": `${(100 * per_s) / hot[0].per_s}%` });
    show(button, html("bdi", {}, label), html("span", { class: "quiet" }, store), html("b", {}, number(per_s)));
    button.onclick = () => {
      [$("store").value, $("key").value] = [store, key];
      explain(store, key);
    };
  });
}

function draw(state) {
  points = [...points, state.point].filter(([at]) => at <= state.point[0] && at > state.point[0] - 60 * HISTORY_MIN);
  Object.assign(document.querySelector("main"), { hidden: false, className: "" });
  show($("cluster"), state.cluster);
  show($("seen"), `as of ${new Date().toLocaleTimeString()}`);
  if (state.well) drawVerdict("good", "All is well", [state.well.replace("all is well: ", "")]);
  else if (state.has_quorum) drawVerdict("warn", "Needs attention", state.problems);
  else drawVerdict("bad", state.ring ? "Quorum lost" : "No node describes the ring", state.problems);
  for (const card of [drawRing, drawCharts, drawNodes, drawHealing, drawHot]) card(state);
  expect(SILENCE_MS + 250 * state.nodes.length); // a large cluster is asked less often
}

function drawTrouble(why) {
  document.querySelector("main").className = "stale";
  drawVerdict("bad", "Not live", [why]);
}

// -- the gateway

/** Return the gateway's answer, or throw its reason. */
async function ask(path, query, options) {
  const answer = await fetch(url(path, query), options).catch(() => null);
  if (!answer) throw new Error("the gateway does not answer");
  if (answer.ok) return answer;
  throw new Error((await answer.json().catch(() => ({}))).message ?? `the gateway answers ${answer.status} ${answer.statusText}`);
}

async function explain(store, key) {
  const waiting = html("p", { class: "quiet" }, "Asking the replicas…");
  const row = (tag, cells) => html("tr", {}, ...cells.map((cell) => html(tag, {}, cell)));
  $("copies").replaceChildren(waiting); // which a later question removes: a late answer then replaces nothing
  try {
    const { title, headers, rows, notes } = await (await ask("explain", { store, key })).json();
    const table = html("table", {}, row("th", headers), ...rows.map((cells) => row("td", cells)));
    waiting.replaceWith(html("p", {}, title), table, html("ul", { class: "quiet" }, ...notes.map((note) => html("li", {}, note))));
  } catch (error) {
    waiting.replaceWith(html("p", { class: "bad" }, error.message));
  }
}

async function hurt(what, node = "") {
  const say = (kind, text) => show(filled($("outcome"), { class: kind }), `${LABELS[what]} ${node || "the network"}: ${text}`);
  say("quiet", "under way…");
  await ask(`faults/${what}`, { node }, { method: "POST" }).then(() => say("quiet", "done"), (error) => say("bad", error.message));
}

/** Begin again unless news comes in time. An EventSource does not tell why it was refused; a request does. */
function expect(ms) {
  clearTimeout(timer);
  timer = setTimeout(async () => {
    source.close();
    const asked = ask("events", {}, { signal: AbortSignal.timeout(RETRY_MS) });
    drawTrouble(await asked.then((answer) => answer.body.cancel()).then(() => "connecting again", (error) => error.message));
    listen();
  }, ms);
}

/** A hidden tab lets go of its stream: a browser has only six connections for one host. */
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
  on("trouble", drawTrouble);
  on("history", (earlier) => {
    points = earlier;
    expect(3 * SILENCE_MS);
  });
  // A stream that has ended is opened again by the browser; only if that fails is anything wrong.
  source.onopen = () => source.addEventListener("error", () => expect(RETRY_MS), { once: true });
  expect(RETRY_MS);
}

$("heal").onclick = () => hurt("heal");
$("ask").onsubmit = (event) => {
  event.preventDefault();
  explain($("store").value, $("key").value);
};
addEventListener("resize", drawCharts);
document.addEventListener("visibilitychange", listen);
listen();
