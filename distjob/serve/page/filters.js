// Selects and orders the rows, and counts them for the summary. Each count is also a filter.

import { asyncJob, displayName, guestName, isLost, isResource, waiterCount } from "./jobs.js";

// The keys are the values of the control "Show".
export const FILTERS = {
  all: () => true,
  operator: (vm) => vm.level === "operator",
  waited: (vm) => waiterCount(vm) > 0,
  held: (vm) => !isResource(vm) && vm.holders.some((job) => job.alive || job.left),
  hold: (vm) => Boolean(asyncJob(vm)?.on_hold),
  vms: (vm) => !isResource(vm),
  resources: isResource,
  // The jobs of an unreadable record are unknown, so they may match the following filters.
  async: (vm) => vm.unreadable || asyncJob(vm),
  abort: (vm) => vm.unreadable || vm.holders.some((job) => job.abort),
  lost: (vm) => vm.unreadable || vm.holders.some(isLost),
};

const oldest = (jobs) => Math.min(Infinity, ...jobs.map((job) => job.since));
const newest = (vm) => Math.max(...[...vm.holders, ...vm.waiters].map((job) => job.since));

// The keys are the values of the control "Sort". The row with the lowest number comes first.
const SORT_KEYS = {
  name: (vm) => vm.rank,
  held: (vm) => oldest(vm.holders),
  waiting: (vm) => oldest(vm.waiters),
  crowd: (vm) => -waiterCount(vm),
  new: (vm) => -newest(vm),
};

const byName = new Intl.Collator(undefined, { numeric: true }).compare;

export function sortRows(rows, order) {
  const keyed = rows.map((vm) => ({ vm, key: SORT_KEYS[order](vm), name: displayName(vm) }));
  // The difference of two infinite keys is NaN, which also counts as a tie.
  keyed.sort((a, b) => a.key - b.key || isResource(b.vm) - isResource(a.vm) || byName(a.name, b.name));
  return keyed.map(({ vm }) => vm);
}

// A UUID in braces or as a URN, which the API and the commands accept too.
const SPELLED_UUID = /(?:\{\s*)?(?:urn:uuid:)?([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:\s*\})?/g;

export function filterRows(rows, only, text) {
  const words = text.toLowerCase().replace(SPELLED_UUID, "$1").split(/\s+/).filter(Boolean);
  return rows.filter((vm) => FILTERS[only](vm) && words.every((word) => searchText(vm).includes(word) || vm.state.includes(word)));
}

// Return the lower-case text that the filter searches, cached on the VM.
function searchText(vm) {
  vm.searchText ??= [vm.vm, vm.name, vm.resource, ...[...vm.holders, ...vm.waiters].flatMap(jobWords)].join("\n").toLowerCase();
  return vm.searchText;
}

function jobWords(job) {
  const names = [job.job, job.accepted?.name, job.reservation?.operation, job.api, job.phase];
  const guests = (job.vms ?? []).flatMap((key) => [key, guestName(key)]);
  return [...names, job.controller, job.host, job.resource, ...Object.values(job.labels), ...guests];
}
