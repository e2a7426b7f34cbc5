// Renders the row of a VM or resource: its holders, its waiters, and a VM's recent history as a strip.
// Unless a comment says otherwise, `vm` can also be a resource.

import { ageElement, element, jobTitle, now, plural, staleElement, startTime, updateChildren } from "./dom.js";

const VISIBLE_JOBS = 3; // further holders or waiters are collapsed
const SVG = "http://www.w3.org/2000/svg";
const STATE_LABELS = { held: "held", waited: "has waiters", lost: "owner lost", unreadable: "unreadable", idle: "idle" };
const SIZE_UNITS = [[2 ** 40, "TiB"], [2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]];

// A job that was detached or orphaned is not alive. A manual hold has no owner on purpose, and so
// has a reserved job between two steps.
export const awaitsStep = (job) => Boolean(job.left && job.reservation);
export const isLost = (job) => !job.alive && !job.on_hold && !job.awaits_worker && !awaitsStep(job);

// Return why an async job has no owner, or null.
function leftText(job) {
  if (awaitsStep(job)) return "waiting for a step";
  return job.left && job.accepted ? (job.awaits_worker ? `waiting for ${job.accepted.waits_for?.length ? "permits" : "a worker"}` : "given up") : job.left;
}

export const isResource = (vm) => "resource" in vm;

// Return the row's key. A VM and a resource can have the same name.
export const rowKey = (vm) => (isResource(vm) ? `resource ${vm.resource}` : `vm ${vm.vm}`);

export const historyUrl = (name) => `history?${new URLSearchParams({ vm: name })}`;

// Return the guest's name if the server knows it, and otherwise the VM's key.
export const displayName = (vm) => vm.resource ?? vm.name ?? vm.vm;

// The names of the busy guests, by VM. The page's event stream fills it.
export const guestNames = new Map();
export const guestName = (key) => guestNames.get(key) ?? key;

// Return the most severe state of a busy VM. Must match vm_state in snapshot.py.
export function vmState(vm) {
  if (vm.unreadable) return "unreadable";
  return vm.holders.some(isLost) ? "lost" : vm.waiters.length ? "waited" : "held";
}

export const asyncJob = (vm) => vm.holders.find((job) => job.slot === "async");

// A job that holds two slots is listed twice. Keep one entry per ticket.
export const uniqueJobs = (jobs) => [...new Map(jobs.map((job) => [job.ticket, job])).values()];

// `elsewhere` has the tickets of the waiters that other rows show.
export function renderRow(item, vm, span, actions, elsewhere) {
  const focused = item.contains(document.activeElement) ? document.activeElement.dataset.key : null;
  const open = [...item.querySelectorAll("details[open] > summary")].map((summary) => summary.dataset.key);
  item.className = vmState(vm);
  updateChildren(item, [
    element("div", { class: "name" }, ...(isResource(vm) ? resourceName(vm) : vmName(vm))),
    vm.unreadable
      ? element("p", { class: "holders" }, vm.unreadable)
      : jobList("ul", "holders", "holding", uniqueJobs(vm.holders).map((job) => holder(vm, job)), open),
    waiterList(vm, elsewhere, open),
    element("div", { class: "actions" }, ...actions),
  ]);
  renderHistory(item, vm, span);
  if (focused) item.querySelector(`[data-key="${focused}"]`)?.focus();
}

// An async job that waits in add_limits is shown as a holder, and not also as a waiter.
const otherWaiters = (vm) => vm.waiters.filter((job) => !(job.adding && asyncJob(vm)));

function waiterList(vm, elsewhere, open) {
  const items = otherWaiters(vm).filter((job) => !elsewhere.has(job.ticket)).map((job) => waiter(vm, job));
  const list = items.length > 0 && jobList("ol", "waiters", "waiting", items, open);
  if (!elsewhere.size) return list || element("div", { class: "no-waiters" });
  const text = plural(elsewhere.size, "waiter is listed under its VM", "waiters are listed under their VMs");
  return element("div", {}, list, element("p", { class: "waiters" }, note(text)));
}

function vmName(vm) {
  const link = element("a", { href: historyUrl(vm.vm), title: "Show the history", "data-key": "history" }, displayName(vm));
  const id = displayName(vm) !== vm.vm && element("p", { class: "id" }, note(vm.vm));
  return [element("h2", {}, link), badge(vm), id, element("div", { class: "strip" })];
}

function resourceName(resource) {
  const { holders, limit, exclusive, unreadable } = resource;
  const use = exclusive ? "held exclusively" : limit === null ? `${plural(holders.length, "holder")}, no limit` : `${holders.length} of ${plural(limit, "permit")} taken`;
  return [element("h2", {}, resource.resource), " ", element("span", { class: "kind" }, "resource"), badge(resource), !unreadable && element("p", { class: "use" }, use)];
}

// Draw the last `span` seconds of a VM's history as coloured bars. A resource has no history.
export function renderHistory(item, vm, span) {
  if (isResource(vm)) return;
  const end = now();
  const start = end - span;
  const svg = document.createElementNS(SVG, "svg");
  const durations = {};
  svg.setAttribute("viewBox", `0 0 ${span} 8`);
  svg.setAttribute("preserveAspectRatio", "none");
  vm.strip.forEach(([at, kind], index) => {
    const from = Math.max(at, start);
    const to = Math.min(vm.strip[index + 1]?.[0] ?? end, end);
    if (to <= start || kind === "idle") return;
    durations[kind] = (durations[kind] ?? 0) + to - from;
    const rect = document.createElementNS(SVG, "rect");
    const attributes = { x: from - start, width: Math.max(to - from, span / 150), height: 8, class: kind };
    for (const [name, value] of Object.entries(attributes)) rect.setAttribute(name, value);
    svg.append(rect);
  });
  const shares = Object.entries(durations).map(([kind, time]) => `${STATE_LABELS[kind]} ${Math.round((100 * time) / span)} %`);
  svg.setAttribute("role", "img");
  svg.setAttribute("aria-label", `last ${plural(Math.round(span / 60), "minute")}: ${shares.join(", ") || "idle"}`);
  item.querySelector(".strip")?.replaceChildren(svg);
}

function badge(vm) {
  if (vm.unreadable) return element("span", { class: "badge" }, "unreadable");
  const ownerless = vm.holders.find((job) => job.left);
  const ownerlessReason = ownerless?.on_hold ? "on hold" : ownerless && leftText(ownerless);
  const others = otherWaiters(vm).length;
  const waiting = others ? plural(others, "waiter") : vm.waiters.length ? "waiting for permits" : "";
  const text = ownerlessReason ?? (vmState(vm) === "lost" ? "session ended" : waiting);
  return text && element("span", { class: "badge" }, text);
}

function holder(vm, job) {
  const slots = vm.holders.filter((other) => other.ticket === job.ticket).map((other) => other.slot);
  const place = isResource(vm) ? "" : `${slots.join(" + ")} slot, `;
  const maskText = job.slot === "async" && vm.mask ? `allows ${vm.mask.join(", ")}` : "";
  return element(
    "li",
    { class: isLost(job) ? "job ownerless" : "job" },
    element("p", { class: "job-title" }, element("strong", {}, jobTitle(job)), " ", ageElement(job.since), " ", note(`started ${startTime(job.since)}, ${place}token ${job.token}`)),
    element("p", { class: "owner" }, ...owner(job)),
    permitVms(job),
    hosts(job),
    job.reservation && reservation(job),
    job.phase && element("p", {}, job.on_hold ? job.phase : `phase ${job.phase}`),
    job.progress && progress(job, vm.isWorking),
    ...attempt(job, job.slot === "async" && vm.waiters.find((other) => other.adding)),
    job.abort && element("p", { class: "abort" }, `abort requested by ${job.abort.by.controller}`, job.abort.reason && `: ${job.abort.reason}`),
    maskText && element("p", {}, note(maskText)),
  );
}

// Show a reserved job's step, and for how long it has had no owner. Its title has the operation.
function reservation({ left, reservation: { step, left_at: leftAt } }) {
  if (!left) return element("p", { class: "step" }, step == null ? "reserved" : `reserved, in step ${step}`);
  return element("p", { class: "step" }, `reserved, ${step == null ? "before its first step" : `after step ${step}`}, without an owner for `, ageElement(leftAt));
}

const permitText = (job) => `resource ${job.resource}${job.place ? ` (position ${job.place})` : ""}`;

// Show a job's attempt, what it waits for, and its last error. `adding` is its request for a permit.
function attempt(job, adding) {
  const accepted = job.accepted ?? {};
  const awaited = adding ? permitText(adding) : accepted.waits_for?.join(", ");
  const parts = [
    accepted.attempts && `attempt ${accepted.attempts}`,
    job.awaits_worker && accepted.retry_at && `next try ${startTime(accepted.retry_at)}`,
    awaited && `waits for ${awaited}`,
  ].filter(Boolean);
  const error = accepted.error || accepted.last_error;
  return [parts.length > 0 && element("p", { class: "attempt" }, parts.join(", ")), error && element("p", { class: "attempt" }, "last error: ", element("bdi", {}, error))];
}

// Show the VMs for whose jobs a permit is held or requested.
function permitVms({ vms }) {
  return vms?.length > 0 && element("p", { class: "hosts" }, "for ", ...vms.flatMap((name, index) => [index > 0 && ", ", element("a", { href: historyUrl(name) }, guestName(name))]));
}

// Show where libvirt does the work: the source and target of a migration, or a single host.
function hosts({ labels: { source, target } }) {
  if (target) return element("p", { class: "hosts" }, `${source || "?"} → ${target}`);
  return source && element("p", { class: "hosts" }, `on ${source}`);
}

function owner(job) {
  if (job.on_hold) return [element("b", {}, job.api), " ", note(job.host)];
  const state = leftText(job) ?? (job.alive ? "" : "session ended");
  const api = job.api && job.api !== job.job ? ` · ${job.api}` : "";
  return [job.left ? "last owner " : "", element("b", {}, job.controller), " ", note(`${job.host}, pid ${job.pid}${api}`), state && " ", state && element("span", { class: "badge" }, state)];
}

function progress({ job, accepted, progress_since: changed, progress: { done, total, unit: ownUnit } }, isWorking) {
  const isSize = ownUnit === "bytes" || ownUnit === "B";
  const [size, unit] = (isSize && SIZE_UNITS.find(([bytes]) => Math.max(done, total ?? 0) >= bytes)) || [1, ownUnit];
  const digits = size > 1 ? { minimumFractionDigits: 1, maximumFractionDigits: 1 } : {};
  const amount = (value) => Number((value / size).toPrecision(6)).toLocaleString(undefined, digits);
  const text = `${amount(done)}${total == null ? "" : ` of ${amount(total)}`}${unit ? ` ${unit}` : ""}`;
  const failed = accepted?.failed_parts ? ` (${accepted.failed_parts.toLocaleString()} failed)` : "";
  const known = total > 0;
  const bar = element("progress", { max: known ? total : 1, value: known ? Math.min(done, total) : null, "aria-label": `progress of ${job}` });
  const share = known ? `${Math.round((100 * done) / total)} %, ` : "";
  return element("p", { class: "progress" }, bar, " ", note(share + text + failed), " ", isWorking && changed != null && staleElement(changed));
}

// Return a list of holders or waiters. `open` has the keys of the lists that the user has expanded.
function jobList(tag, kind, verb, items, open) {
  const list = (children, start) => element(tag, { class: kind, "aria-label": kind, start: tag === "ol" && start }, ...children);
  if (items.length <= VISIBLE_JOBS + 1) return list(items, 1);
  const rest = items.splice(VISIBLE_JOBS);
  const summary = element("summary", { "data-key": kind }, `${rest.length} more ${verb}`);
  return element("div", {}, list(items, 1), element("details", { open: open.includes(kind) }, summary, list(rest, VISIBLE_JOBS + 1)));
}

function waiter(vm, job) {
  const names = job.waits_for
    .map((ticket) => vm.holders.find((other) => other.ticket === ticket))
    .filter(Boolean)
    .map((other) => `${jobTitle(other)} of ${other.controller}`);
  const blockers = isResource(vm) && names.length ? (job.shared ? "a permit" : plural(names.length, "holder")) : names.join(" and ");
  const permit = job.resource && permitText(job);
  return element(
    "li",
    { class: job.alive ? "job" : "job ownerless" },
    element("p", { class: "job-title" }, element("strong", {}, job.job), " ", ageElement(job.since), " ", note(`waits for ${permit || blockers || "earlier waiters"} since ${startTime(job.since)}`)),
    element("p", { class: "owner" }, ...owner(job)),
    permitVms(job),
    hosts(job),
  );
}

const note = (text) => element("small", {}, text);
