// The page's entry point: receives the server's event stream, and renders the list of busy resources and VMs.

import * as actions from "./actions.js";
import { asyncJob, displayName, guestName, guestNames, historyUrl, isResource, renderHistory, renderRow, rowKey, uniqueJobs, vmState } from "./row.js";
import { element, now, plural, setServerTime, timeOfDay, updateAges } from "./dom.js";
import { shownWaiters, triage } from "./triage.js";

const $ = (id) => document.getElementById(id);
const PAGE_SIZE = 100; // rows shown at first, and added by each click on "more"
const MAX_CONFLICTS = 5;
const STREAM_TIMEOUT_MS = 15_000; // the server sends a message at least every 5 s

const vms = new Map(); // the status of each busy VM and resource, by rowKey
const items = new Map(); // the <li> of each rendered row, by rowKey
const controls = { filter: "", only: "all", sort: "name" };
let store = null; // whether the server can read the store; null before the first update
let namespace = "";
let span = 300; // seconds of history
let limit = PAGE_SIZE;
let lastMessageAt = Date.now();
let source = null;
let streamFailed = false;
let renderPending = false;

// -- the event stream -----------------------------------------------------------------------------

function connect() {
  disconnect();
  lastMessageAt = Date.now();
  source = new EventSource("v1/events");
  source.addEventListener("hello", (event) => {
    const message = JSON.parse(event.data);
    ({ namespace } = message);
    if (message.writable && $("account").hidden) actions.init(onAction);
  });
  source.onmessage = (event) => {
    lastMessageAt = Date.now();
    streamFailed = false;
    const message = JSON.parse(event.data);
    setServerTime(message.now);
    ({ store, span } = message);
    if (message.whole) vms.clear();
    for (const vm of [...message.vms, ...message.resources]) vms.set(rowKey(vm), vm);
    for (const vm of message.gone) vms.delete(rowKey({ vm }));
    for (const resource of message.gone_resources) vms.delete(rowKey({ resource }));
    updateNames(message);
    renderConflicts(message.conflicts);
    renderStatus();
    scheduleRender();
  };
  source.onerror = () => {
    streamFailed = true;
    renderStatus();
  };
}

function updateNames(message) {
  if (message.whole) guestNames.clear();
  for (const key of message.gone) guestNames.delete(key);
  const renamed = message.vms.filter((vm) => vm.name && guestNames.get(vm.vm) !== vm.name);
  for (const vm of renamed) guestNames.set(vm.vm, vm.name);
  // The row of a resource shows the names of its VMs, so a copy makes it render again.
  if (renamed.length) for (const [key, vm] of vms) if (isResource(vm)) vms.set(key, { ...vm, searchText: undefined });
}

// List the guests that several hosts claim. An unchanged list is kept, so that a selection stays.
function renderConflicts(conflicts) {
  const lines = conflicts.slice(0, MAX_CONFLICTS).map(({ message }) => message.replace(/^guest/, "Guest"));
  if (conflicts.length > lines.length) lines.push(`${conflicts.length - lines.length} more: see distjob ls`);
  const list = $("conflicts");
  if (list.textContent !== lines.join("")) list.replaceChildren(...lines.map((line) => element("li", {}, line)));
  list.hidden = lines.length === 0;
}

function disconnect() {
  source?.close();
  source = null;
}

// A browser allows six connections per server across all tabs. So hidden tabs close their stream,
// as do pages in the back/forward cache.
function connectIfVisible() {
  if (document.hidden) disconnect();
  else if (!source) connect();
}

function renderStatus() {
  const lost = streamFailed || Date.now() - lastMessageAt > STREAM_TIMEOUT_MS;
  let [kind, label, text] = ["live", "live", ""];
  if (store === null) [kind, label] = ["connecting", "connecting"];
  else if (lost) [kind, label, text] = ["error", "disconnected", `distjob serve is not responding. The page shows the state as of ${timeOfDay(store.seen ?? now())}.`];
  else if (!store.up) {
    const shown = store.seen ? `The page shows the state as of ${timeOfDay(store.seen)}.` : "No data has been read yet.";
    [kind, label, text] = ["error", "store unreachable", `The store has not answered since ${timeOfDay(store.since)}: ${store.trouble.replace(/[.]$/, "")}. ${shown}`];
  }
  $("state").dataset.state = kind;
  setText("state", label);
  setText("trouble", text);
  $("trouble").hidden = text === "";
  document.body.classList.toggle("stale", kind === "error");
}

function onAction(text) {
  if (text) setText("notice", text);
  for (const item of items.values()) item.vm = null; // the buttons have changed, so re-render every row
  scheduleRender();
}

function setText(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text;
}

// -- rendering ------------------------------------------------------------------------------------

const FILTERS = {
  all: () => true,
  vms: (vm) => !isResource(vm),
  resources: isResource,
  waited: (vm) => vm.waiters.length > 0,
  async: (vm) => Boolean(asyncJob(vm)),
  abort: (vm) => vm.holders.some((job) => job.abort),
  lost: (vm) => vmState(vm) === "lost",
};
const oldest = (jobs) => Math.min(Infinity, ...jobs.map((job) => job.since));
const byName = new Intl.Collator(undefined, { numeric: true }).compare;
const compare = (a, b) => (a === b ? 0 : a < b ? -1 : 1);
const SORTS = {
  name: (a, b) => a.rank - b.rank,
  held: (a, b) => compare(oldest(a.holders), oldest(b.holders)),
  waiting: (a, b) => compare(oldest(a.waiters), oldest(b.waiters)),
  crowd: (a, b) => b.waiters.length - a.waiters.length,
  new: (a, b) => compare(newest(b), newest(a)),
};
const newest = (vm) => Math.max(...[...vm.holders, ...vm.waiters].map((job) => job.since));

// Return the lower-case text that the filter searches, cached on the VM.
function searchText(vm) {
  vm.searchText ??= [vm.vm, vm.name, vm.resource, ...uniqueJobs([...vm.holders, ...vm.waiters]).flatMap((job) => [job.job, job.controller, job.host, job.api, job.phase, job.accepted?.name, job.reservation?.operation, job.labels.name, job.labels.source, job.labels.target, job.resource, ...(job.vms ?? []).flatMap((key) => [key, guestName(key)])])]
    .join("\n")
    .toLowerCase();
  return vm.searchText;
}

// Set the `rank` and `isWorking` of each row. Return whether a rank has changed.
function updateRanks() {
  const { rank, isWorking } = triage([...vms.values()]);
  let changed = false;
  for (const vm of vms.values()) {
    const before = vm.rank;
    [vm.rank, vm.isWorking] = [rank(vm), isWorking(vm)];
    changed ||= vm.rank !== before;
  }
  return changed;
}

function matchingVms() {
  updateRanks();
  const words = controls.filter.toLowerCase().split(/\s+/).filter(Boolean);
  const passesFilter = FILTERS[controls.only];
  const sort = SORTS[controls.sort];
  return [...vms.values()]
    .filter((vm) => (vm.unreadable || passesFilter(vm)) && words.every((word) => searchText(vm).includes(word)))
    .sort((a, b) => sort(a, b) || isResource(b) - isResource(a) || byName(displayName(a), displayName(b)));
}

function scheduleRender() {
  if (renderPending) return;
  renderPending = true;
  requestAnimationFrame(() => {
    renderPending = false;
    renderList(matchingVms());
  });
}

function renderList(all) {
  const list = $("vms");
  const visible = all.slice(0, limit);
  const names = new Set(visible.map(rowKey));
  const shownElsewhere = shownWaiters(all);
  let focusRemoved = false; // whether a removed row had the keyboard focus
  for (const [name, item] of items) {
    if (names.has(name)) continue;
    focusRemoved ||= item.contains(document.activeElement);
    item.remove();
    items.delete(name);
  }
  visible.forEach((vm, index) => {
    let item = items.get(rowKey(vm));
    if (!item) {
      items.set(rowKey(vm), (item = document.createElement("li")));
      item.dataset.row = rowKey(vm);
    }
    const elsewhere = shownElsewhere(vm);
    const context = [vm.isWorking, ...elsewhere].join(); // what a change of other rows can change
    if (item.vm !== vm || item.context !== context) renderRow(item, vm, span, actions.actionButtons(vm), new Set(elsewhere));
    [item.vm, item.context] = [vm, context];
    if (list.children[index] !== item) list.insertBefore(item, list.children[index] ?? null);
  });
  if (focusRemoved) (visible.length ? list : $("filter")).focus();
  renderCounts(all, visible);
}

function renderCounts(all, visible) {
  // A request that waits for a permit is among the waiters of its VM and of its resource, but counts once.
  const listed = new Set(all.filter(isResource).map((row) => row.resource));
  const waiting = all.reduce((sum, vm) => sum + vm.waiters.filter((job) => !listed.has(job.resource)).length, 0);
  const countResources = (rows) => rows.filter(isResource).length;
  const [resources, totalResources] = [countResources(all), countResources([...vms.values()])];
  const totalVms = vms.size - totalResources;
  const share = (count, total, noun) => `${plural(count, noun)}${count < total ? ` of ${total.toLocaleString()}` : ""}, `;
  const counts = share(all.length - resources, totalVms, "VM") + (totalResources ? share(resources, totalResources, "resource") : "");
  const more = all.length - visible.length;
  setText("count", store ? `${counts}${waiting.toLocaleString()} waiting${more ? `; ${visible.length.toLocaleString()} shown` : ""}` : "");
  setText("more", `Show ${Math.min(more, PAGE_SIZE)} more of ${more.toLocaleString()}`);
  $("more").hidden = more === 0;
  setText("empty", vms.size ? "No VM matches." : `All VMs are idle in namespace ${namespace}.`);
  $("empty").hidden = all.length > 0 || !store?.seen;
  document.title = `${totalVms.toLocaleString()} – ${namespace} – distjob`;
}

// -- user input and timers ------------------------------------------------------------------------

function applyControls() {
  for (const id of Object.keys(controls)) controls[id] = $(id).value;
  limit = PAGE_SIZE;
  // An idle VM has no row, so this link leads to its history.
  const name = controls.filter.trim();
  setText("history", name ? `History of VM “${name}”` : "History of a VM");
  $("history").href = name ? historyUrl(name) : "history";
  const query = new URLSearchParams(Object.entries(controls).filter(([, value]) => value && value !== "all" && value !== "name"));
  history.replaceState(null, "", query.size ? `?${query}` : location.pathname);
  scheduleRender();
}

for (const [id, value] of new URLSearchParams(location.search)) if (id in controls) $(id).value = value;
for (const id of ["only", "sort"]) if (!$(id).value) $(id).selectedIndex = 0;
$("controls").addEventListener("input", applyControls);
$("controls").addEventListener("submit", (event) => event.preventDefault());
// An update can move a button while it is pressed. The capture still delivers the click to it.
$("vms").addEventListener("pointerdown", (event) => event.target.closest("button")?.setPointerCapture(event.pointerId));
$("more").addEventListener("click", () => {
  const first = limit;
  limit += PAGE_SIZE;
  renderList(matchingVms());
  const next = $("vms").children[first];
  next?.setAttribute("tabindex", "-1");
  next?.focus();
});
setInterval(() => {
  updateAges($("vms"));
  // A job stalls without an update from the server.
  if (updateRanks()) scheduleRender();
}, 1_000);
setInterval(() => {
  for (const item of items.values()) if (item.vm) renderHistory(item, item.vm, span);
}, 5_000);
setInterval(() => {
  if (!source) return;
  renderStatus();
  if (source.readyState === EventSource.CLOSED || Date.now() - lastMessageAt > STREAM_TIMEOUT_MS) connect();
}, 3_000);
document.addEventListener("visibilitychange", connectIfVisible);
addEventListener("pagehide", disconnect);
addEventListener("pageshow", connectIfVisible);
applyControls();
connectIfVisible();
