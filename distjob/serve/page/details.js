// Renders the content of an open row: advice, every holder and waiter, and the actions.
// Unless a comment says otherwise, `vm` can also be a resource.

import { ageElement, element, jobTitle, note, plural, progressBar, startTime } from "./dom.js";
import { amountText, fullName, guestName, historyUrl, hostsText, isLost, isResource, ownerlessReason, percentText, permitText, queue, uniqueJobs } from "./jobs.js";

const VISIBLE_JOBS = 5; // further holders or waiters are collapsed

export function details(vm, actions) {
  const history = !isResource(vm) && element("a", { href: historyUrl(vm.vm), "data-key": "history" }, "History");
  const holders = uniqueJobs(vm.holders).map((job) => holder(vm, job));
  const waiters = queue(vm).map((job) => waiter(vm, job));
  return [
    // The buttons come first, so that they keep their place while the jobs change.
    element("div", { class: "toolbar" }, element("p", { class: "id" }, fullName(vm)), history, element("div", { class: "actions" }, ...actions)),
    element("p", { class: "advice" }, ...advice(vm)),
    element("div", { class: "lists" }, jobList("ul", "holders", "Holders", holders), jobList("ol", "waiters", "Queue", waiters)),
  ];
}

function advice({ problem, unreadable, conflict }) {
  if (!problem) return [];
  const parts = problem.advice?.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
  return [...(parts ?? [unreadable || conflict.message]), " ", problem.runbook && note(`Runbook: “${problem.runbook}”`)];
}

function jobList(tag, kind, heading, items) {
  if (!items.length) return null;
  const list = (children, start) => element(tag, { class: kind, "aria-label": kind, start: tag === "ol" && start }, ...children);
  const rest = items.length > VISIBLE_JOBS + 1 ? items.splice(VISIBLE_JOBS) : [];
  const more = rest.length > 0 && element("details", {}, element("summary", { "data-key": kind }, `${rest.length} more`), list(rest, VISIBLE_JOBS + 1));
  return element("section", {}, element("h2", {}, heading), list(items, 1), more);
}

function holder(vm, job) {
  const slots = () => vm.holders.filter((other) => other.ticket === job.ticket).map((other) => other.slot);
  const place = isResource(vm) ? "" : `${slots().join(" + ")} slot, `;
  return element(
    "li",
    { class: isLost(job) ? "job ownerless" : "job" },
    element("p", { class: "job-title" }, element("strong", {}, jobTitle(job)), " ", ageElement(job.since), " ", note(`started ${startTime(job.since)}, ${place}token ${job.token}`)),
    element("p", { class: "owner" }, ...owner(job)),
    permitVms(job),
    hosts(job),
    job.reservation && reservation(job),
    ...interruption(job),
    job.phase && element("p", {}, job.on_hold ? job.phase : `phase ${job.phase}`),
    job.progress && progress(job, vm.problem?.state === "stalled"),
    ...attempt(job, job.slot === "async" && vm.waiters.find((other) => other.adding)),
    job.abort && element("p", { class: "abort" }, `abort requested by ${job.abort.by.controller}`, job.abort.reason && `: ${job.abort.reason}`),
    job.slot === "async" && vm.mask && element("p", { class: "mask" }, note(`allows ${vm.mask.join(", ") || "no sync job"}`)),
    labels(job),
    ticket(job),
  );
}

// Describe the holders that a waiter waits for. In a resource, these are all holders.
function blockersText(vm, job) {
  if (isResource(vm)) return vm.holders.length > 0 && (job.shared ? "a permit" : plural(vm.holders.length, "holder"));
  return job.waits_for
    .map((ticket) => vm.holders.find((other) => other.ticket === ticket))
    .filter(Boolean)
    .map((other) => `${jobTitle(other)} of ${other.controller}`)
    .join(" and ");
}

function waiter(vm, job) {
  const permit = job.resource && permitText(job);
  return element(
    "li",
    { class: job.alive ? "job" : "job ownerless" },
    element("p", { class: "job-title" }, element("strong", {}, job.job), " ", ageElement(job.since), " ", note(`waits for ${permit || blockersText(vm, job) || "earlier waiters"} since ${startTime(job.since)}`)),
    element("p", { class: "owner" }, ...owner(job)),
    permitVms(job),
    hosts(job),
    labels(job),
    ticket(job),
  );
}

function owner(job) {
  if (job.on_hold) return [element("b", {}, job.api), " ", note(job.host)];
  const state = ownerlessReason(job);
  const api = job.api && job.api !== job.job ? ` · ${job.api}` : "";
  return [job.left ? "last owner " : "", element("b", {}, job.controller), " ", note(`${job.host}, pid ${job.pid}${api}`), state && " ", state && element("span", { class: "badge" }, state)];
}

// Show the VMs for whose jobs a permit is held or requested.
function permitVms({ vms }) {
  return vms?.length > 0 && element("p", { class: "hosts" }, "for ", ...vms.flatMap((name, index) => [index > 0 && ", ", element("a", { href: historyUrl(name) }, guestName(name))]));
}

const hosts = (job) => hostsText(job) && element("p", { class: "hosts" }, hostsText(job));

// Show a reserved job's step, and for how long it has had no owner. Its title has the operation.
function reservation({ left, reservation: { step, left_at: leftAt } }) {
  if (!left) return element("p", { class: "step" }, step == null ? "reserved" : `reserved, in step ${step}`);
  return element("p", { class: "step" }, `reserved, ${step == null ? "before its first step" : `after step ${step}`}, without an owner for `, ageElement(leftAt));
}

function interruption(job) {
  const line = (label, text) => text && element("p", { class: "attempt" }, label, element("bdi", {}, text));
  return [line("interrupted: ", job.interruption?.reason), line("and again after its adoption: ", job.interruption?.repair_error)];
}

function progress(job, isStalled) {
  const failed = job.accepted?.failed_parts ? ` (${job.accepted.failed_parts.toLocaleString()} failed)` : "";
  const text = [percentText(job.progress), amountText(job.progress)].filter(Boolean).join(", ") + failed;
  const stalled = isStalled && element("small", { class: "stalled" }, "unchanged for ", ageElement(job.progress_since));
  return element("p", { class: "progress" }, progressBar(job), " ", note(text), " ", stalled);
}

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

function labels(job) {
  const pairs = Object.entries(job.labels).map(([name, value]) => `${name}=${value}`);
  return pairs.length > 0 && element("p", { class: "labels" }, note(`labels ${pairs.join(", ")}`));
}

const ticket = (job) => element("p", { class: "ticket" }, note(`ticket ${job.ticket}`));
