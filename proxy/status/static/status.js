"use strict";
// Names, zones and messages come from other nodes: they only ever become text, never markup.

const EVERY = 1000; // Milliseconds between two looks, and how long an answer may take.
const PATIENCE = 3000;
const SAMPLES = 36; // Of a history, one every five seconds.
const SVG = "http://www.w3.org/2000/svg";
const KINDS = [
  ["primary", "Primary", "Primaries"],
  ["replica", "Replica", "Replicas"],
  ["router", "Router", "Routers"],
  ["other", "Other member", "Other members"],
];
const ROUTES = {
  replica: "to replicas", primary: "to the primary", fallback: "fallback to primary",
  stale: "stale answers", served: "served here",
};
const UNITS = [[86400, "d", 3600, "h"], [3600, "h", 60, "min"], [60, "min", 1, "s"]];
const MARKS = { good: "● ", warning: "▲ ", error: "✕ ", neutral: "○ " };
// Below the directory of the page, also where a proxy in front of it serves it without a last slash.
const WHERE = location.pathname.replace(/\/?$/, "/") + "status.json";

const byId = (id) => document.getElementById(id);
let last = null; // The last answer.
let silentSince = null;
let timer = 0;
let announced = "";
let isAsking = false;

function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children.filter((one) => one !== null && one !== ""));
  return element;
}

function draw(tag, attributes) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

function setText(id, text) {
  const element = byId(id);
  if (element.textContent !== text) element.textContent = text;
}

function seconds(value) {
  if (value < 1) return `${Number(value.toFixed(2))} s`;
  if (value < 10) return `${Number(value.toFixed(1))} s`;
  if (value < 120) return `${value.toFixed(0)} s`;
  const [size, unit, part, partUnit] = UNITS.find(([least]) => value >= least);
  const rest = Math.floor((value % size) / part);
  return `${Math.floor(value / size)} ${unit}${rest ? ` ${rest} ${partUnit}` : ""}`;
}

function clock(unix) {
  return `${new Date(unix * 1000).toISOString().slice(11, 19)} UTC`;
}

// A number stays on the line of its unit.
function unbroken(text) {
  return text.replace(/(\d) (s|min|h|d)\b/g, "$1\u00a0$2");
}

// Keys and commands are in backticks.
function withCode(text) {
  return unbroken(text).split("`").map((part, index) => (index % 2 ? make("code", "", part) : part));
}

function rate(value) {
  return `${value < 10 ? value.toFixed(1) : value.toFixed(0)}/s`;
}

// Plots

function plot(values, { samples, bound = null, low = false, label }) {
  const width = 300, height = 60;
  const known = values.filter((one) => one !== null);
  const largest = known.length ? Math.max(...known) : 0;
  const shown = bound !== null && bound <= 4 * Math.max(largest, 0.25) ? bound : 0;
  const most = Math.max(low ? 1 : 0.5, largest, shown) * 1.12;
  const svg = draw("svg", { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", "aria-label": label });
  if (low) svg.classList.add("low");
  const x = (index) => ((samples - values.length + index) / Math.max(1, samples - 1)) * width;
  const y = (value) => height - 1 - (value / most) * (height - 3);
  for (const [from, to] of runs(values, (one) => one === null)) {
    const left = x(from), right = x(Math.min(to, values.length - 1));
    svg.append(draw("rect", { class: "gap", x: left, y: 0, width: Math.max(1, right - left), height }));
  }
  for (const [from, to] of runs(values, (one) => one !== null)) {
    const points = values.slice(from, to).map((value, index) => `${x(from + index).toFixed(1)} ${y(value).toFixed(1)}`);
    const line = `M${points.join("L")}`;
    svg.append(draw("path", { class: "area", d: `${line}L${x(to - 1).toFixed(1)} ${height}L${x(from).toFixed(1)} ${height}Z` }));
    svg.append(draw("path", { class: "curve", d: points.length > 1 ? line : `${line}h1` }));
  }
  if (shown) svg.append(draw("path", { class: "bound", d: `M0 ${y(bound).toFixed(1)}H${width}` }));
  return [svg, most];
}

// Stretches `[from, to)` of values for which something holds.
function runs(values, holds) {
  const found = [];
  values.forEach((value, index) => {
    if (!holds(value)) return;
    const open = found[found.length - 1];
    if (open && open[1] === index) open[1] = index + 1;
    else found.push([index, index + 1]);
  });
  return found;
}

// Parts of the page

function showHead(now) {
  const role = { metastore: "metastore", metastore_read_replica: "read replica", metastore_router: "router" }[now.role];
  setText("who", now.node_id);
  setText("facts", `${role} of cluster ${now.cluster_id} · metastore-proxy ${now.version} · up ${seconds(Math.max(0, now.time - now.started))}`);
  const trouble = now.findings.length ? `${now.findings.length} ✕ ` : "";
  const title = `${trouble}${now.node_id} · metastore-proxy`;
  if (document.title !== title) document.title = title;
}

function showVerdict(now) {
  const isOld = silentSince !== null;
  const found = [...now.findings];
  if (isOld) {
    found.unshift({
      id: "silent", severity: "error", since: silentSince / 1000,
      text: "this node does not answer; what is shown below is what it last said",
      advice: "it is asked again every second; see whether its process runs and what its log ends with",
    });
  }
  const errors = found.filter((one) => one.severity === "error").length;
  const isOut = !now.is_ready && !now.is_draining;
  const worst = errors || isOut ? "error" : found.length ? "warning" : "good";
  const mark = { good: "● All is well. ", warning: "▲ ", error: "✕ " }[worst];
  const title = isOld ? "✕ No answer from this node." : `${mark}${sentence(now.summary)}`;
  byId("verdict").className = worst;
  setText("verdict-title", title);
  const time = isOld ? Date.now() / 1000 : now.time;
  byId("findings").replaceChildren(
    ...found.map((one, index) => finding(one, time, index > 0 && found[index - 1].advice === one.advice)));
  const key = found.map((one) => `${one.severity}/${one.id}`).join(" ");
  if (key !== announced) {
    // Only what is new is read out, not each second of a lag.
    announced = key;
    setText("said", [title, ...found.map((one) => one.text)].join(". "));
  }
}

function sentence(text) {
  return text ? `${text[0].toUpperCase()}${text.slice(1)}.` : "";
}

function finding(one, time, isSaid) {
  const isError = one.severity === "error";
  const what = make("p", "what", make("span", "mark", isError ? "✕ Error: " : "▲ Warning: "), ...withCode(one.text));
  const since = one.since ? make("p", "small dim", `since ${clock(one.since)}, for ${seconds(Math.max(0, time - one.since))}`) : null;
  const item = make("li", isError ? "error" : "warning", what);
  if (one.advice && !isSaid) item.append(make("p", "do", ...withCode(one.advice)));
  if (since) item.append(since);
  return item;
}

function showTopology(now) {
  const groups = KINDS.map(([kind, one, many]) => [kind, one, many, now.nodes.filter((node) => node.kind === kind)]);
  const sections = groups
    .filter(([kind, , , nodes]) => nodes.length || kind === "primary" || kind === "replica")
    .map(([kind, one, many, nodes]) => {
      const title = make("h2", "", nodes.length === 1 ? one : `${many} (${nodes.length})`);
      title.id = `group-${kind}`;
      const list = make("ul", "cards", ...nodes.map((node) => card(node, now)));
      const section = make("section", kind === "other" ? "whole" : "", title, nodes.length ? list : make("p", "dim", "none known"));
      section.setAttribute("aria-labelledby", title.id);
      return section;
    });
  if (now.nodes_left_out) sections.push(make("p", "whole dim", `and ${now.nodes_left_out} more`));
  byId("topology").replaceChildren(...sections);
}

// The name leads to the node's own page. Its address is an IP address with a port, and nothing else.
function nameOf(node) {
  if (node.is_self || !node.rest_address) return node.name;
  const link = make("a", "", node.name);
  link.href = `${location.protocol}//${node.rest_address}/`;
  return link;
}

function card(node, now) {
  const name = make("h3", "name", nameOf(node), node.is_self ? make("span", "dim small", " (this node)") : "");
  const top = make("div", "top", name, make("span", "state", `${MARKS[node.level]}${node.state}`));
  const item = make("li", `card ${node.level}`, top);
  item.dataset.node = node.name;
  if (node.detail) item.append(make("p", "detail small", sentence(node.detail)));
  if (node.kind === "replica" && ["good", "warning"].includes(node.level)) item.append(...lag(node, now));
  item.append(pairs(node));
  return item;
}

function lag(node, now) {
  const text = node.lag === null ? "unknown" : `${node.lag_is_coarse ? "up to " : ""}${seconds(node.lag)}`;
  const head = make("p", "lag", make("span", "dim small", "replication lag"), make("b", "", unbroken(text)));
  // Gossip tells steps. Their curve would look like a lag that is always the same.
  if (node.lag_is_coarse) return [head];
  const label = `lag of ${node.name} over the last three minutes, now ${text}`;
  const [svg, most] = plot(node.lag_history, { samples: SAMPLES, bound: now.max_lag, label });
  const scale = `top: ${seconds(most)}${now.max_lag === null ? "" : `, bound: ${seconds(now.max_lag)}`}`;
  return [
    head,
    svg,
    make("p", "scale", make("span", "", "3 min ago"), make("span", "", scale), make("span", "", "now")),
  ];
}

function pairs(node) {
  const list = make("p", "pairs");
  const add = (name, value) => list.append(make("span", "", `${name} `, make("b", "", value)));
  if (node.is_backend) {
    add("calls", rate(node.calls_per_second));
    add("in flight", String(node.in_flight));
  }
  if (node.kind === "other" && node.services) add("services", node.services);
  if (node.zone) add("zone", node.zone);
  if (node.version) add("version", node.version);
  if (node.grpc_address) add("gRPC", node.grpc_address);
  if (node.rest_address) add("REST", node.rest_address);
  return list;
}

function showCalls(now) {
  // A node with a database serves calls itself: what it passes on shows when there is any.
  const used = now.routes.filter((one) => now.role === "metastore_router" || one.route === "served" || one.history.some(Boolean));
  byId("routes").replaceChildren(...used.map((one) => {
    const name = ROUTES[one.route];
    const failed = one.failed_per_second >= 0.05 ? make("span", "failed", ` ${rate(one.failed_per_second)} fail`) : null;
    const head = make("p", "rate", make("span", "", name, failed), make("b", "", rate(one.calls_per_second)));
    const label = `calls per second ${name} over the last three minutes`;
    const [svg] = plot(one.history, { samples: SAMPLES, low: true, label });
    const item = make("li", "", head, svg);
    item.dataset.route = one.route;
    return item;
  }));
  const limits = [];
  const add = (name, ...value) => limits.push(make("dt", "", name), make("dd", "", ...value));
  if (now.limits) {
    const { fallbacks, fallback_limit: limit, serve_stale: isStale } = now.limits;
    const bar = make("meter");
    if (limit) Object.assign(bar, { max: limit, high: limit * 0.8, value: fallbacks });
    bar.setAttribute("aria-label", "reads at the primary for want of a replica");
    add("Replicas may lag by", ...withCode(now.max_lag === null ? "any time, as `proxy.max_lag` is `none`" : seconds(now.max_lag)));
    if (now.max_lag !== null) add("Without a primary", isStale ? "replicas that lag more answer, too" : "reads fail that would be older");
    add("Reads at the primary for want of a replica", limit ? bar : null, limit === null ? "no limit, for there is no replica" : ` ${fallbacks} of ${limit}`);
  }
  byId("limits").replaceChildren(...limits);
}

function showSelf(now) {
  const rows = [];
  const add = (name, value, isBad = false) => rows.push(make("dt", "", name), make("dd", isBad ? "bad" : "", ...withCode(value)));
  add("Ready", now.is_draining ? "no, it is shutting down" : now.is_ready ? "yes" : "no", !now.is_ready && !now.is_draining);
  for (const one of now.conditions) add(one.name, one.problem || "yes", Boolean(one.problem) && !now.is_draining);
  if (now.copy) add("Local copy", now.copy);
  const members = now.members;
  add("Gossip", members ? `${members.live} alive, ${members.ready} ready, ${members.dead} gone` : "off");
  byId("conditions").replaceChildren(...rows);
  setText("yaml", now.config);
}

function isBeingCopied() {
  const chosen = getSelection();
  return chosen !== null && !chosen.isCollapsed && byId("topology").contains(chosen.anchorNode);
}

function show() {
  if (last === null) return;
  byId("main").hidden = false;
  document.body.classList.toggle("old", silentSince !== null);
  showHead(last);
  showVerdict(last);
  if (silentSince !== null) return;
  if (!isBeingCopied()) showTopology(last);
  showCalls(last);
  showSelf(last);
}

// Asking

async function ask() {
  if (isAsking) return;
  isAsking = true;
  const giveUp = new AbortController();
  const bound = setTimeout(() => giveUp.abort(), PATIENCE);
  try {
    const answer = await fetch(WHERE, { signal: giveUp.signal, cache: "no-store" });
    if (!answer.ok) throw new Error(`HTTP ${answer.status}`);
    last = await answer.json();
    silentSince = null;
    setText("live", `live, ${clock(last.time)}`);
  } catch (error) {
    silentSince = silentSince || Date.now();
    const since = clock(silentSince / 1000);
    setText("live", last === null ? `no answer since ${since}` : `no answer since ${since}; last seen ${clock(last.time)}`);
    document.body.classList.add("old");
  } finally {
    clearTimeout(bound);
    isAsking = false;
  }
  show();
}

function schedule() {
  clearInterval(timer);
  document.body.classList.toggle("paused", document.hidden);
  if (document.hidden) {
    setText("live", "paused while hidden");
    return;
  }
  timer = setInterval(ask, EVERY);
  ask();
}

document.addEventListener("visibilitychange", schedule);
schedule();
