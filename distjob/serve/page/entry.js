// Describes one entry of a history: its periods, the symbol of its outcome, and its table row.

import { element, jobTitle } from "./dom.js";
import { dateTime, duration } from "./times.js";

// Each outcome other than "ended" has its own symbol, so colour is never the only difference.
const SYMBOLS = { waiting: "…", running: "»", orphaned: "?", detached: "‖", "gave up": "←", lost: "✕", "timed out": "◷", failed: "!", evicted: "⊘", discarded: "▽", adopted: "→" };
const BAD = new Set(["orphaned", "lost", "timed out", "failed", "evicted"]);

export const symbol = (outcome) =>
  outcome in SYMBOLS && element("span", { class: BAD.has(outcome) ? "symbol bad" : "symbol", "aria-hidden": "true" }, SYMBOLS[outcome]);

// Add the times at which the entry's periods start and end. Different controllers may have
// reported these times, so their order is enforced.
export function withPeriods(entry, now) {
  const start = entry.requested;
  const end = Math.max(start, entry.ended ?? now);
  const waitEnd = Math.min(Math.max(entry.granted ?? end, start), end);
  const holdEnd = Math.min(Math.max(entry.left_at ?? end, waitEnd), end);
  return { ...entry, start, waitEnd, holdEnd, end };
}

const waited = (entry) => duration(entry.waitEnd - entry.start);
const held = (entry) => entry.granted !== null && duration(entry.end - entry.waitEnd);
const note = (text) => element("small", {}, text);
const api = (entry) => entry.api !== entry.job && note(entry.api);
const process = (entry) => note(`${entry.host}, pid ${entry.pid}`);

// Return the entry as one line, for a tooltip or a screen reader.
export const describe = (entry) =>
  [`${jobTitle(entry)} (${entry.api}) of ${entry.controller}`, `requested ${dateTime(entry.start)}`, `waited ${waited(entry)}`, held(entry) && `held ${held(entry)}`, entry.summary].filter(Boolean).join(", ");

export function details(entry) {
  const times = { requested: entry.requested, granted: entry.granted, [entry.left]: entry.left_at, ended: entry.ended };
  const moments = Object.entries(times).filter(([, time]) => time !== null).map(([name, time]) => `${name} ${dateTime(time, true)}`);
  const facts = [...moments, `waited ${waited(entry)}`, held(entry) && `held ${held(entry)}`, entry.token && `token ${entry.token}`].filter(Boolean);
  return [
    element("p", {}, element("strong", {}, jobTitle(entry)), " ", api(entry), " of ", element("b", {}, entry.controller), " ", process(entry)),
    element("p", {}, symbol(entry.outcome), entry.summary),
    element("p", {}, ...facts.map((fact) => element("small", { class: "fact" }, `${fact} `))),
  ];
}

export const tableRow = (entry, onclick) =>
  element(
    "tr",
    {},
    element("td", {}, element("button", { type: "button", title: "Show in the timeline", onclick }, dateTime(entry.start, true))),
    element("td", {}, element("strong", {}, jobTitle(entry)), " ", api(entry)),
    element("td", {}, entry.controller, " ", process(entry)),
    element("td", { "data-label": "waited" }, waited(entry)),
    element("td", { "data-label": "held" }, held(entry)),
    element("td", {}, symbol(entry.outcome), entry.summary),
  );
