// The page's entry point: receives the server's event stream, and renders the summary and the table.

import * as actions from "./actions.js";
import { element, now, plural, setServerTime, showNamespace, timeOfDay, updateAges } from "./dom.js";
import { FILTERS, filterRows, sortRows } from "./filters.js";
import { displayName, guestNames, historyUrl, isResource, rowKey, waiterCount } from "./jobs.js";
import { renderRow } from "./row.js";
import { triage } from "./triage.js";

const $ = (id) => document.getElementById(id);
const PAGE_SIZE = 100; // rows shown at first, and added by each click on "more"
const MAX_CONFLICTS = 5;
const STREAM_TIMEOUT_MS = 15_000; // the server sends a message at least every 5 s

const vms = new Map(); // the status of each busy VM and resource, by rowKey
const items = new Map(); // the <tbody> of each rendered row, by rowKey
const opened = new Set(history.state?.opened); // the rowKey of each open row; a reload keeps them
const controls = { filter: "", only: "all", sort: "name" };
let store = null; // whether the server can read the store; null before the first update
let namespace = "";
let conflicts = []; // the guests that are stranded, or that several hosts claim
let rows = []; // all rows in the selected order, so that a keystroke only has to filter them
let rowsOutdated = false;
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
    // After a reconnection, the same address may serve another namespace.
    if (message.namespace !== namespace) {
      $("dialog").close();
      setText("notice", "");
    }
    ({ namespace } = message);
    showNamespace(message);
    if (message.writable && $("account").hidden) actions.init(onAction);
  });
  source.onmessage = (event) => {
    lastMessageAt = Date.now();
    streamFailed = false;
    const message = JSON.parse(event.data);
    setServerTime(message.now);
    ({ store, conflicts } = message);
    if (message.whole) vms.clear();
    for (const vm of [...message.vms, ...message.resources]) vms.set(rowKey(vm), vm);
    for (const vm of message.gone) vms.delete(rowKey({ vm }));
    for (const resource of message.gone_resources) vms.delete(rowKey({ resource }));
    updateNames(message);
    renderConflicts();
    renderStatus();
    rowsOutdated = true;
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
function renderConflicts() {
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

// Return the busy VMs and resources. A guest with a conflict needs an operator even if it has no
// job, so it also gets a row.
function allRows() {
  const all = new Map(vms);
  for (const conflict of conflicts) {
    const idle = { vm: conflict.vm, name: conflict.name || null, holders: [], waiters: [] };
    all.set(rowKey(idle), { ...(vms.get(rowKey(idle)) ?? idle), conflict });
  }
  return [...all.values()];
}

function scheduleRender() {
  if (renderPending) return;
  renderPending = true;
  requestAnimationFrame(() => {
    renderPending = false;
    render();
  });
}

function render() {
  if (rowsOutdated) {
    rowsOutdated = false;
    const unsorted = allRows();
    triage(unsorted, store?.seen);
    rows = sortRows(unsorted, controls.sort);
    if (store?.seen) renderSummary();
  }
  const matching = filterRows(rows, controls.only, controls.filter);
  const focused = document.activeElement;
  const focusedRow = focused.closest("[data-row]")?.dataset.row;
  // An update must not push a row that is in use out of the table.
  const visible = matching.filter((vm, index) => index < limit || opened.has(rowKey(vm)) || rowKey(vm) === focusedRow);
  renderTable(visible);
  if (focusedRow) keepFocus(focused, items.get(focusedRow));
  renderCounts(matching, visible);
}

function renderTable(visible) {
  const table = $("vms");
  const keys = new Set(visible.map(rowKey));
  for (const [key, item] of items) {
    if (keys.has(key)) continue;
    item.remove();
    items.delete(key);
  }
  let previous = table.tHead;
  for (const vm of visible) {
    const key = rowKey(vm);
    if (!items.has(key)) items.set(key, element("tbody", { "data-row": key }));
    const item = items.get(key);
    // The rank can change without a new status, as time passes or as other rows change.
    if (item.vm !== vm || item.rank !== vm.rank) renderRow(item, vm, opened.has(key));
    [item.vm, item.rank] = [vm, vm.rank];
    if (previous.nextElementSibling !== item) previous.after(item);
    previous = item;
  }
  table.hidden = visible.length === 0;
}

// An element loses the focus if it is moved or replaced. `item` is its row, if that still exists.
function keepFocus(focused, item) {
  if (document.activeElement === focused) return;
  const sameControl = focused.isConnected ? focused : item?.querySelector(`[data-key="${focused.dataset.key}"]`);
  (sameControl ?? item?.querySelector("button") ?? $(items.size ? "vms" : "filter")).focus({ preventScroll: true });
}

// Count the VMs of the whole namespace, whatever the filter is.
function renderSummary() {
  $("summary").hidden = false;
  for (const button of $("summary").children) {
    const matching = rows.filter(FILTERS[button.value]);
    const guests = matching.filter((vm) => !isResource(vm));
    const resources = matching.length - guests.length;
    const notes = [button.value === "waited" && longestQueue(guests), resources > 0 && `also ${plural(resources, "resource")}`];
    const [count, label, note] = button.children;
    count.textContent = plural(guests.length, "VM");
    label.textContent = guests.length === 1 ? label.dataset.one : label.dataset.many;
    note.textContent = notes.filter(Boolean).join("; ");
    button.classList.toggle("found", matching.length > 0);
  }
}

function longestQueue(guests) {
  if (!guests.length) return "";
  const longest = guests.reduce((a, b) => (waiterCount(b) > waiterCount(a) ? b : a));
  return `most: ${waiterCount(longest).toLocaleString()} on ${displayName(longest)}`;
}

function renderCounts(all, visible) {
  // A request that waits for a permit is among the waiters of its VM and of its resource, but counts once.
  const listed = new Set(all.filter(isResource).map((row) => row.resource));
  const waiting = all.reduce((sum, vm) => sum + vm.waiters.filter((job) => job.alive && !listed.has(job.resource)).length, 0);
  const countResources = (rows) => rows.filter(isResource).length;
  const [resources, totalResources] = [countResources(all), countResources(rows)];
  const totalVms = rows.length - totalResources;
  const share = (count, total, noun) => `${plural(count, noun)}${count < total ? ` of ${total.toLocaleString()}` : ""}, `;
  const counts = share(all.length - resources, totalVms, "VM") + (totalResources ? share(resources, totalResources, "resource") : "");
  const more = all.length - visible.length;
  setText("count", store ? `${counts}${plural(waiting, "waiter")}${more ? `; ${visible.length.toLocaleString()} shown` : ""}` : "");
  setText("more", `Show ${Math.min(more, PAGE_SIZE)} more of ${more.toLocaleString()}`);
  $("more").hidden = more === 0;
  setText("empty", rows.length ? "No VM matches." : `All VMs are idle in namespace ${namespace}.`);
  $("empty").hidden = all.length > 0 || !store?.seen;
  document.title = `${totalVms.toLocaleString()} – ${namespace} – distjob`;
}

// -- user input and timers ------------------------------------------------------------------------

function applyControls() {
  rowsOutdated ||= controls.sort !== $("sort").value;
  for (const id of Object.keys(controls)) controls[id] = $(id).value;
  for (const button of $("summary").children) button.setAttribute("aria-pressed", button.value === controls.only);
  limit = PAGE_SIZE;
  // An idle VM has no row, so this link leads to its history.
  const name = controls.filter.trim();
  setText("history", name ? `History of VM “${name}”` : "History of a VM");
  $("history").href = name ? historyUrl(name) : "history";
  const query = new URLSearchParams(Object.entries(controls).filter(([, value]) => value && value !== "all" && value !== "name"));
  history.replaceState(history.state, "", query.size ? `?${query}` : location.pathname);
  scheduleRender();
}

function toggleRow(item) {
  if (!opened.delete(item.dataset.row)) opened.add(item.dataset.row);
  history.replaceState({ opened: [...opened] }, "");
  item.vm = null;
  render();
}

for (const [id, value] of new URLSearchParams(location.search)) if (id in controls) $(id).value = value;
for (const id of ["only", "sort"]) if (!$(id).value) $(id).selectedIndex = 0;
$("controls").addEventListener("input", applyControls);
$("controls").addEventListener("submit", (event) => event.preventDefault());
$("summary").addEventListener("click", (event) => {
  const only = event.target.closest("button")?.value;
  if (!only) return;
  // The counts ignore the text in the filter, so the rows have to ignore it too.
  [$("only").value, $("filter").value] = [only === controls.only ? "all" : only, ""];
  applyControls();
});
$("vms").addEventListener("click", (event) => {
  const item = event.target.closest("tbody > .line")?.parentElement;
  // A drag that selects text also ends with a click.
  if (item && (event.target.closest("button") || getSelection().isCollapsed)) toggleRow(item);
});
// An update can move a button while it is pressed. The capture still delivers the click to it.
$("vms").addEventListener("pointerdown", (event) => event.target.closest("button")?.setPointerCapture(event.pointerId));
$("more").addEventListener("click", () => {
  const first = limit;
  limit += PAGE_SIZE;
  render();
  $("vms").tBodies[first]?.querySelector("button").focus();
});
setInterval(() => updateAges($("vms")), 1_000);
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
