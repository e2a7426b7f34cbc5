// The history page's entry point: loads the history that the URL selects, and handles zoom and selection.

import { joinAccepted } from "./accepted.js";
import { element, plural, showNamespace } from "./dom.js";
import { details, symbol, tableRow, withPeriods } from "./entry.js";
import { describeGap, drawTimeline } from "./timeline.js";
import { dateTime, period } from "./times.js";

const $ = (id) => document.getElementById(id);
const FIELDS = ["vm", "since", "at"];
const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;
const MIN_SPAN = 0.02; // the shortest period that the timeline shows, in seconds
const MIN_DRAG = 8; // pixels

let data = null; // the loaded history
let whole = null; // the period that has all entries, as { from, to }
let view = null; // the period that the timeline shows
let drawn = null; // the result of drawTimeline
let selected = []; // one entry, or those of a group
let request = null; // the AbortController of the latest request

// -- loading --------------------------------------------------------------------------------------

async function load() {
  const query = new URLSearchParams([...new URLSearchParams(location.search)].filter(([name]) => FIELDS.includes(name)));
  for (const id of FIELDS) $(id).value = query.get(id) ?? "";
  request?.abort();
  const { signal } = (request = new AbortController());
  $("trouble").hidden = $("result").hidden = $("json").hidden = true;
  data = null;
  $("show").textContent = query.get("vm") ? "Loading" : "Show";
  // This route also answers while the store is down. A failure of the server is reported below.
  fetch("readyz").then((response) => response.json()).then(showNamespace, () => {});
  if (!query.get("vm")) return $("vm").focus();
  document.title = `${query.get("vm")} – history – distjob`;
  if (query.has("since") || query.has("at")) query.set("tz", ZONE);
  // The name is a parameter, because a browser would remove the names "." and ".." from a path.
  $("json").href = `v1/history?${query}`;
  const body = await fetch(`${$("json").href}&display`, { signal })
    .then((response) => response.json())
    .catch(() => ({ error: "distjob serve is not responding" }));
  if (signal.aborted) return;
  $("show").textContent = "Show";
  if (!body.error) return show(body);
  $("trouble").textContent = `Cannot show the history: ${body.error}`;
  $("trouble").hidden = false;
}

function show(body) {
  const entries = body.entries.map((entry) => withPeriods(entry, body.now));
  data = { ...body, entries, joined: joinAccepted(entries) };
  const scope = body.until !== null ? ` from ${period(body.since, body.until)}` : body.since !== null ? ` since ${dateTime(body.since)}` : "";
  const notes = [
    !body.enabled && "The history is off, so only present, accepted and reserved jobs are shown. To record all jobs and steps, add history: {keep: 200, max_age: 30d} to the settings of the controllers.",
    body.removed_until !== null && `Entries up to ${dateTime(body.removed_until)} were removed as too old or too many.`,
    ...body.gaps.map(describeGap),
  ];
  $("name").textContent = `History of ${body.name ? `${body.name} (${body.vm})` : body.vm}`;
  $("count").textContent = `${plural(entries.length, "entry", "entries")}${scope}, as of ${dateTime(body.now)}`;
  $("notes").replaceChildren(...notes.filter(Boolean).map((text) => element("li", {}, text)));
  $("empty").textContent = scope ? "No job is recorded in this period." : "No job is recorded under this exact name.";
  $("result").hidden = $("json").hidden = false;
  $("empty").hidden = entries.length > 0;
  $("entries").hidden = entries.length === 0;
  if (!entries.length) return;
  $("rows").replaceChildren(...entries.map((entry) => (entry.row = tableRow(entry, () => showEntry(entry)))));
  $("legend").replaceChildren(...legend());
  selected = [];
  whole = around(body.until === null ? [...entries, ...body.gaps] : entries, 0.02);
  // An entry that began long before "since" must not make the requested period small.
  setView(body.until === null && body.since > whole.from ? { ...whole, from: body.since } : whole);
}

function legend() {
  const samples = [
    ["holding", "holding"],
    ["waiting", "waiting"],
    ["several", "several short jobs"],
    data.entries.some((entry) => entry.left_at !== null) && ["ownerless-time", "without an owner"],
    // Without the history, the times of past steps are not known.
    data.joined.some((entry) => entry.steps) && ["reserved", data.enabled ? "waiting for a step" : "reserved"],
    data.gaps.length > 0 && ["gap", "entries may be missing"],
    data.until !== null && ["band", "the entered time"],
  ];
  const outcomes = [...new Set(data.joined.map((entry) => entry.outcome))].filter(symbol);
  return [
    ...samples.filter(Boolean).map(([kind, text]) => element("li", {}, element("span", { class: `sample ${kind}` }), text)),
    ...outcomes.map((outcome) => element("li", {}, symbol(outcome), outcome)),
  ];
}

// -- zoom and selection ---------------------------------------------------------------------------

// Return the period of the entries or gaps, extended on both sides by a share of its length.
function around(items, share) {
  const from = Math.min(...items.map((item) => item.start));
  const to = Math.max(...items.map((item) => item.end));
  const margin = Math.max((to - from) * share, (MIN_SPAN - (to - from)) / 2);
  return { from: from - margin, to: to + margin };
}

// Show the period that is closest to the given one and within the history.
function setView({ from, to }) {
  const span = Math.min(Math.max(to - from, MIN_SPAN), whole.to - whole.from);
  const start = Math.max(whole.from, Math.min((from + to - span) / 2, whole.to - span));
  view = { from: start, to: start + span };
  const hadFocus = $("timeline").contains(document.activeElement);
  $("period").textContent = period(view.from, view.to);
  // At the highest zoom nothing is grouped, so that every entry can be selected.
  drawn = drawTimeline($("timeline"), data, view, { grouped: span > 1.5 * MIN_SPAN });
  // The groups depend on the zoom, so a selected group is replaced with the bar that has its entries now.
  if (selected.length > 1) selected = drawn.bars.find((bar) => bar.entries.some((entry) => selected.includes(entry)))?.entries ?? [];
  const bar = select(selected);
  if (hadFocus) (bar ?? $("timeline")).focus({ preventScroll: true });
}

// Zoom around the selection if it is visible, and otherwise around the middle.
function zoom(factor) {
  const [from, to] = [Math.max(selected[0]?.start, view.from), Math.min(selected.at(-1)?.end, view.to)];
  const middle = from <= to ? (from + to) / 2 : (view.from + view.to) / 2;
  const half = ((view.to - view.from) * factor) / 2;
  setView({ from: middle - half, to: middle + half });
}

function pan(share) {
  const shift = (view.to - view.from) * share;
  setView({ from: view.from + shift, to: view.to + shift });
}

// Mark the entries, and return the bar that the Tab key reaches.
function select(entries, preferredBar) {
  selected = entries;
  const mark = (node, isCurrent) => (isCurrent ? node.setAttribute("aria-current", "true") : node.removeAttribute("aria-current"));
  const current = drawn.bars.filter((bar) => bar.entries.includes(entries[0]));
  const tabStop = preferredBar ?? current[0] ?? drawn.bars[0];
  const members = entries.flatMap((entry) => entry.members ?? entry);
  for (const entry of data.entries) mark(entry.row, members.includes(entry));
  for (const bar of drawn.bars) {
    mark(bar, current.includes(bar));
    bar.tabIndex = bar === tabStop ? 0 : -1;
  }
  const hint = entries.length ? `${plural(entries.length, "short request")}. Zoom in to see each one.` : "Select a bar for its details, and again to zoom in. Keys: ← and → select, + and − zoom.";
  $("details").replaceChildren(...(entries.length === 1 ? details(entries[0]) : [element("small", {}, hint)]));
  return tabStop;
}

function showEntry(entry) {
  selected = [data.joined.find((job) => job.members?.includes(entry)) ?? entry];
  setView(around(selected, 1));
  select(selected).focus();
}

// -- user input -----------------------------------------------------------------------------------

const ACTIONS = { earlier: () => pan(-0.5), later: () => pan(0.5), "zoom-in": () => zoom(1 / 3), "zoom-out": () => zoom(3), fit: () => setView(whole) };
const KEYS = { "+": "zoom-in", "=": "zoom-in", "-": "zoom-out", 0: "fit" };

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const index = drawn.bars.indexOf(event.target);
  const next = { ArrowLeft: index - 1, ArrowUp: index - 1, ArrowRight: index + 1, ArrowDown: index + 1, Home: 0, End: drawn.bars.length - 1 }[event.key];
  if (next !== undefined) drawn.bars[next]?.focus();
  else if (event.key in KEYS) ACTIONS[KEYS[event.key]]();
  else return;
  event.preventDefault();
}

// A click selects a bar. It zooms in on a group, or on a bar that was selected before.
function onClick(event) {
  const bar = event.target.closest("button");
  if (!bar) return;
  const zoomsIn = bar.entries.length > 1 || bar.hasAttribute("aria-current");
  select(bar.entries, bar);
  if (!zoomsIn) return;
  const wanted = around(bar.entries, 0.15);
  // A group that fills the timeline needs a higher zoom to separate its entries.
  if (bar.entries.length > 1 && wanted.to - wanted.from > (view.to - view.from) / 2) zoom(1 / 3);
  else setView(wanted);
}

// Dragging the mouse over the timeline zooms in on that period.
function onPress(press) {
  if (press.pointerType !== "mouse" || press.button !== 0) return;
  const backdrop = $("timeline").querySelector(".backdrop");
  const band = element("div", { class: "band" });
  const drag = new AbortController();
  const edges = (event) => [Math.min(press.clientX, event.clientX), Math.max(press.clientX, event.clientX)];
  const onMove = (event) => {
    const [left, right] = edges(event);
    Object.assign(band.style, { left: `${left - backdrop.getBoundingClientRect().left}px`, width: `${right - left}px` });
    if (right - left >= MIN_DRAG) backdrop.append(band);
  };
  const onRelease = (event) => {
    const [left, right] = edges(event);
    drag.abort();
    band.remove();
    if (right - left >= MIN_DRAG) setView({ from: drawn.timeAt(left), to: drawn.timeAt(right) });
  };
  addEventListener("pointermove", onMove, { signal: drag.signal });
  addEventListener("pointerup", onRelease, { signal: drag.signal });
}

for (const [id, action] of Object.entries(ACTIONS)) $(id).addEventListener("click", action);
$("timeline").addEventListener("keydown", onKey);
$("timeline").addEventListener("click", onClick);
$("timeline").addEventListener("pointerdown", onPress);
$("timeline").addEventListener("focusin", ({ target }) => {
  // A redraw restores the focus, and must not replace a selected entry with its group.
  if (target.matches("button:focus-visible") && !target.hasAttribute("aria-current")) select(target.entries, target);
});
$("controls").addEventListener("submit", (event) => {
  event.preventDefault();
  const query = new URLSearchParams(FIELDS.map((id) => [id, $(id).value]).filter(([, value]) => value));
  // An input drops line breaks, so a name that has not been edited is taken from the URL.
  const name = new URLSearchParams(location.search).get("vm");
  if (name?.replace(/[\r\n]/g, "") === $("vm").value) query.set("vm", name);
  if (location.search !== `?${query}`) history.pushState(null, "", `?${query}`);
  load();
});
addEventListener("popstate", load);
addEventListener("resize", () => data?.entries.length && setView(view));
$("zone").textContent = ZONE;
load();
