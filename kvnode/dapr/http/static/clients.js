// The card with the busiest clients, as in `kvnode top`. Clients choose their own names, so those are untrusted.

import { ask, drawNodesOrigin, drawOrigin, isOverdue } from "./answers.js";
import { $, clockTime, exact, html, number, show, size } from "./common.js";

let latest, isPending;

function isInView() {
  const { top, bottom } = $("clients-card").getBoundingClientRect();
  return top < innerHeight && bottom > 0;
}

function program({ is_group, processes, program, pid, instance }) {
  if (is_group) return `${program ?? "others"}[${number(processes)} ${processes === 1 ? "process" : "processes"}]`;
  return program ? `${program}[${pid ?? "?"}]` : `unnamed[${(instance ?? "?").slice(0, 6)}]`;
}

function row(client) {
  const { user, address, load, calls_per_s, bytes_per_s, errors, conflicts, kind, store, key, is_prefix } = client;
  const text = (value) => html("td", { title: value ?? "" }, exact(value ?? "–"));
  const figures = [number(load), number(calls_per_s), size(bytes_per_s), number(errors), number(conflicts)];
  return html(
    "tr",
    {},
    text(program(client)),
    ...figures.map((figure) => html("td", { class: "amount" }, figure)),
    ...[kind, store, key === null ? null : key + (is_prefix ? "*" : ""), user, address].map(text),
  );
}

function* notes({ clients, others, only_user, missing }) {
  if (!clients.length) yield "No calls are recorded.";
  if (others.clients) yield `And ${number(others.clients)} more: ${number(others.calls_per_s)} calls/s, ${size(others.bytes_per_s)}/s.`;
  if (only_user) yield `Only the clients of the gateway's user, ${only_user}, are shown. An admin sees all.`;
  for (const { node, before, reason } of missing) {
    yield `Missing: ${before ? `calls before ${clockTime(before)}` : "all calls"} on ${node} (${reason}).`;
  }
}

function draw(answer, nodeCount) {
  const { error, clients = [], seconds, missing, at } = answer;
  $("clients").hidden = !clients.length;
  show($("clients").tBodies[0], ...clients.map(row));
  show($("clients-period"), error ? "" : `last ${Math.round(seconds)} s; load, kind, store and key are estimates`);
  show($("clients-notes"), ...(error ? [error.message] : [...notes(answer)]).map((note) => html("li", {}, note)));
  if (error) drawOrigin($("clients-origin"));
  else drawNodesOrigin($("clients-origin"), nodeCount, missing.filter(({ before }) => !before).map(({ node }) => node), at);
}

/** Follow an update of the cluster's state. Each read asks every node, so out of view only a node's change causes one. */
export async function refreshClients({ nodes }) {
  const isDue = !latest || (isInView() && !latest.error) || isOverdue(latest, { isLarge: false });
  if (isPending || !isDue) return;
  isPending = true;
  latest = await ask("top");
  isPending = false;
  draw(latest, nodes.length);
}
