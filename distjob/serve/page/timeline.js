// Draws a period of a history: a time axis, one row for each slot, and a row for the known gaps.
//
// No bar covers another. A bar has a minimum width, and takes the first lane of its row that has
// room. Short entries that would collide are drawn as one bar with their number.
// An accepted or reserved job is one entry here; see accepted.js.

import { element, plural } from "./dom.js";
import { describe, symbol } from "./entry.js";
import { period, ticks } from "./times.js";

const SLOTS = ["async", "sync", "agent"];
// Sizes in pixels.
const MIN_BAR = 6;
const MIN_PART = 4; // the borders of a part need this much
const SHORT_BAR = 12; // only shorter bars are grouped
const SYMBOL = 16;
const COUNT = 34; // the number of entries in a group
const MIN_LABEL = 56;
const CHARACTER = 7; // an estimate; a label that is too long ends with an ellipsis
const SPACE = 2;
const LANE = 26;
const TICK = 100;
const RIGHT_MARGIN = MIN_BAR + SYMBOL;

// Set an element's position and size. The content security policy forbids the style attribute.
function sized(node, pixels) {
  for (const [name, value] of Object.entries(pixels)) node.style[name] = `${value}px`;
  return node;
}

// Draw the period `view` of `history` into `root`. Return the bars, each with its `entries`, and a
// function that converts the x coordinate of a mouse event to a time.
export function drawTimeline(root, history, view, { grouped }) {
  const axis = element("div", { class: "axis", "aria-hidden": "true" });
  const backdrop = element("div", { class: "backdrop" });
  // Measure before the old rows are removed, because a shorter page could change the scroll position.
  root.append(axis);
  const { left, width } = axis.getBoundingClientRect();
  root.replaceChildren(backdrop, axis);
  const scale = (width - RIGHT_MARGIN) / (view.to - view.from);
  const x = (time) => (Math.min(Math.max(time, view.from), view.to) - view.from) * scale;
  const isVisible = ({ start, end }) => start <= view.to && end >= view.from;
  const extent = ({ start, end }) => ({ left: x(start), width: Math.max(x(end) - x(start), MIN_BAR) });

  const asked = { start: history.since, end: history.until };
  if (asked.end !== null && isVisible(asked)) backdrop.append(sized(element("div", { class: "band" }), extent(asked)));
  for (const [time, label] of ticks(view.from, view.to, Math.max(width / TICK, 3))) {
    backdrop.append(sized(element("div", { class: "tick" }), { left: x(time) }));
    if (x(time) + label.length * CHARACTER < width + 8) axis.append(sized(element("span", {}, label), { left: x(time) }));
  }
  for (const slot of SLOTS) {
    const entries = history.joined.filter((entry) => entry.slots.includes(slot) && isVisible(entry));
    const groups = grouped ? groupShort(entries, x) : entries.map((entry) => [entry]);
    root.append(track(slot, groups.map((group) => (group.length > 1 ? groupBar(group, x) : entryBar(group[0], x, isVisible))), width));
  }
  const gaps = history.gaps.filter(isVisible);
  for (const gap of gaps) backdrop.append(sized(element("div", { class: "gap" }), extent(gap)));
  if (gaps.length) root.append(track("gaps", gaps.map((gap) => gapBar(gap, extent(gap))), width));
  return { bars: [...root.querySelectorAll("button")], timeAt: (clientX) => view.from + (clientX - left) / scale };
}

// Return the entries in groups. Short entries with one outcome that start close together share one.
function groupShort(entries, x) {
  const groups = [];
  const latest = new Map(); // the latest group of short entries, by outcome
  for (const entry of entries) {
    const isShort = x(entry.end) - x(entry.start) < SHORT_BAR;
    const group = isShort && latest.get(entry.outcome);
    if (group && x(entry.start) - x(group.at(-1).start) < SHORT_BAR + SYMBOL) group.push(entry);
    else {
      groups.push([entry]);
      if (isShort) latest.set(entry.outcome, groups.at(-1));
    }
  }
  return groups;
}

function button(entries, text, ...children) {
  const node = element("button", { type: "button", class: "bar", tabindex: -1, title: text, "aria-label": text }, ...children);
  return Object.assign(node, { entries });
}

function partsOfRequest(entry, x, isVisible) {
  // This part has a minimum width. The others are omitted if they are too short to be seen.
  const essential = entry.granted === null ? "waiting" : "holding";
  const periods = { waiting: [entry.start, entry.waitEnd], holding: [entry.waitEnd, entry.holdEnd], "ownerless-time": [entry.holdEnd, entry.end] };
  return Object.entries(periods)
    .filter(([, [start, end]]) => isVisible({ start, end }))
    .map(([kind, [start, end]]) => ({ kind, width: x(end) - x(start) }))
    .filter((part, _, visible) => part.kind === essential || part.width >= 2 || visible.length === 1)
    .map(({ kind, width }) => ({ kind, width: Math.max(width, kind === essential ? MIN_BAR : MIN_PART) }));
}

// A short attempt takes its minimum width from the next part, so that many of them do not lengthen the bar.
function partsOfJoined(job, x, isVisible) {
  const parts = [];
  let right = x(job.start);
  const extendTo = (time, kind, minimum = 0) => {
    const width = Math.max(x(time) - right, minimum);
    if (x(time) < right || width < MIN_PART) return;
    parts.push({ kind, width });
    right += width;
  };
  extendTo(job.waitEnd, "waiting");
  if (job.steps) {
    for (const step of job.steps) {
      extendTo(step.waitEnd, "reserved");
      if (isVisible(step)) extendTo(step.end, "holding", MIN_BAR);
    }
    extendTo(job.end, "reserved", parts.length ? 0 : MIN_BAR);
    return parts;
  }
  extendTo(job.owners[0].waitEnd, "holding"); // earlier owners may be missing
  for (const owner of job.owners) {
    extendTo(owner.waitEnd, "ownerless-time");
    if (isVisible({ start: owner.waitEnd, end: owner.holdEnd })) extendTo(owner.holdEnd, "holding", MIN_BAR);
  }
  extendTo(job.owners.at(-1).end, "ownerless-time");
  extendTo(job.end, "holding", parts.length ? 0 : MIN_BAR); // and so may later ones
  return parts;
}

const widest = (parts) => [...parts].sort((a, b) => b.width - a.width)[0];

function entryBar(entry, x, isVisible) {
  const left = x(entry.start);
  const parts = (entry.members ? partsOfJoined : partsOfRequest)(entry, x, isVisible);
  for (const part of parts) part.node = sized(element("span", { class: part.kind }), { width: part.width });
  const mark = isVisible({ start: entry.end, end: entry.end }) && symbol(entry.outcome);
  const width = parts.reduce((sum, part) => sum + part.width, mark ? SYMBOL : 0);
  const node = button([entry], describe(entry), ...parts.map((part) => part.node), mark);
  const label = `${entry.controller} · ${entry.job_name ?? entry.job.replace(/^async /, "")}${entry.outcome === "ended" ? "" : ` · ${entry.outcome}`}`;
  return { node, left, width, label, inside: entry.steps ? widest(parts) : parts.findLast((part) => part.kind === "holding") };
}

function groupBar(entries, x) {
  const [first] = entries;
  const end = Math.max(...entries.map((entry) => entry.end));
  const width = Math.max(x(end) - x(first.start), MIN_BAR);
  const mark = symbol(first.outcome);
  const node = button(
    entries,
    `${plural(entries.length, "short request")}, ${first.outcome}, ${period(first.start, end)}`,
    sized(element("span", { class: first.granted === null ? "waiting" : "holding several" }), { width }),
    mark,
    sized(element("span", { class: "times" }, `×${entries.length}`), { width: COUNT }),
  );
  return { node, left: x(first.start), width: width + COUNT + (mark ? SYMBOL : 0), label: mark ? first.outcome : "" };
}

export const describeGap = (gap) => `Entries of ${gap.controller} may be missing from ${period(gap.start, gap.end)}: ${gap.reason}.`;

function gapBar(gap, { left, width }) {
  const text = describeGap(gap);
  const node = element("div", { class: "bar", role: "img", title: text, "aria-label": text }, sized(element("span", { class: "gap" }), { width }));
  return { node, left, width, label: gap.controller };
}

// Return a row with the bars, which are sorted by their start.
function track(name, bars, width) {
  const lanes = [];
  for (const bar of bars) {
    bar.left = Math.min(bar.left, width - bar.width);
    const lane = lanes.find((other) => other.at(-1).left + other.at(-1).width + SPACE <= bar.left) ?? lanes[lanes.push([]) - 1];
    lane.push(bar);
    sized(bar.node, { left: bar.left, top: 6 + LANE * lanes.indexOf(lane) });
  }
  for (const lane of lanes) lane.forEach((bar, index) => addLabel(bar, (lane[index + 1]?.left ?? width) - bar.left - bar.width - SPACE));
  const row = element("section", { class: "track", "data-slot": name }, element("h3", {}, name), ...bars.map((bar) => bar.node));
  return sized(row, { height: 7 + LANE * Math.max(lanes.length, 1) });
}

// Put the label inside the bar if it fits there, and otherwise where it has the most room.
function addLabel({ node, label, inside }, roomAfter) {
  const roomInside = inside?.width ?? 0;
  if (!label || Math.max(roomInside, roomAfter) < MIN_LABEL) return;
  const text = element("span", { class: "label" }, label);
  if (roomInside >= Math.min(label.length * CHARACTER + 10, roomAfter)) inside.node.append(text);
  else node.append(sized(text, { maxWidth: roomAfter }));
}
