// Formats the times of the history page, in the browser's time zone and as its inputs accept them.

import { formatDuration } from "./dom.js";

const DAY = 86400;
const STEPS = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, DAY, 2 * DAY, 7 * DAY];

const zoneOffset = (time) => -60 * new Date(time * 1000).getTimezoneOffset();
const localIso = (time) => new Date(Math.round((time + zoneOffset(time)) * 1000)).toISOString();

export const day = (time) => localIso(time).slice(0, 10);
export const clockTime = (time, milliseconds = false) => localIso(time).slice(11, milliseconds ? 23 : 19);
export const dateTime = (time, milliseconds = false) => `${day(time)} ${clockTime(time, milliseconds)}`;

export function period(from, to) {
  const milliseconds = to - from < 10;
  return `${dateTime(from, milliseconds)} to ${(day(from) === day(to) ? clockTime : dateTime)(to, milliseconds)}`;
}

// Format a duration, which may be as short as a millisecond.
export function duration(seconds) {
  const milliseconds = Math.round(seconds * 1000);
  if (milliseconds < 1000) return milliseconds < 1 ? "< 1 ms" : `${milliseconds} ms`;
  return seconds < 10 ? `${seconds.toFixed(1)} s` : formatDuration(Math.round(seconds));
}

// Return at most `count` round local times between `from` and `to`, as [time, label].
export function ticks(from, to, count) {
  const least = (to - from) / count;
  const step = STEPS.find((size) => size >= least) ?? Math.ceil(least / DAY) * DAY;
  const offset = zoneOffset(from);
  const result = [];
  for (let index = Math.ceil((from + offset) / step); index * step - offset <= to; index++) {
    // Long steps stay on round hours when daylight saving time begins or ends.
    const time = index * step - (step > 3600 ? zoneOffset(index * step - offset) : offset);
    const text = clockTime(time, step < 1);
    result.push([time, step < 60 ? text : text === "00:00:00" ? day(time) : text.slice(0, 5)]);
  }
  return result;
}
