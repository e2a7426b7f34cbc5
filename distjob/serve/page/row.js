// Renders the row of a VM or resource as a <tbody>: one line, and below it the details if it is open.
// Unless a comment says otherwise, `vm` can also be a resource.

import { actionButtons } from "./actions.js";
import { details } from "./details.js";
import { ageElement, element, jobTitle, note, plural, progressBar, updateChildren } from "./dom.js";
import { amountText, displayName, hostsText, isResource, mainJob, percentText, permitText, uniqueJobs, waiterCount } from "./jobs.js";

const COLUMNS = 8; // as in index.html
const KEPT_CHARACTERS = 6;
const SHORT_ID = 8;

export function renderRow(item, vm, isOpen) {
  const job = mainJob(vm);
  const waiters = waiterCount(vm);
  const name = displayName(vm);
  const toggle = element("button", { type: "button", "data-key": "toggle", "aria-expanded": String(isOpen), "aria-label": name, title: name }, withMiddleEllipsis(name));
  // A label can give two VMs the same name, so the start of the UUID follows it.
  if (vm.name && vm.name !== vm.vm) toggle.dataset.id = vm.vm.slice(0, SHORT_ID);
  const line = element(
    "tr",
    { class: "line" },
    element("th", { class: "name", scope: "row" }, toggle),
    cell("state", element("span", { class: "badge" }, vm.state)),
    cell("what", ...jobSummary(vm, job)),
    cell("who", ...holderSummary(vm, job)),
    cell("age", job && ageElement(job.since)),
    cell("done", ...(job && !isResource(vm) ? progressSummary(vm, job) : [])),
    cell("queued", waiters > 0 && waiters.toLocaleString()),
    cell("next", vm.level === "operator" && vm.problem.next),
  );
  item.className = vm.level;
  updateChildren(item, isOpen ? [line, element("tr", { class: "details" }, element("td", { colspan: COLUMNS }, ...details(vm, actionButtons(vm))))] : [line]);
}

function cell(name, ...children) {
  const node = element("td", { class: name }, ...children);
  // A long text is cut off. An age is short, and its title would change all the time.
  if (node.textContent && !node.querySelector("time")) node.title = node.textContent;
  return node;
}

// Return a name that is cut off in the middle if it does not fit. The names of VMs and of pods often
// differ only at the end.
function withMiddleEllipsis(name) {
  const characters = [...name];
  const end = characters.length > 2 * KEPT_CHARACTERS ? characters.splice(-KEPT_CHARACTERS) : [];
  return element("span", { class: "middle-ellipsis", dir: "auto" }, element("span", {}, characters.join("")), element("span", {}, end.join("")));
}

function jobSummary(vm, job) {
  if (isResource(vm)) return [element("span", { class: "kind" }, "resource"), " ", job && useText(vm)];
  if (!job) return [];
  if (job.on_hold) return ["manual hold", " ", note(job.phase ?? "")];
  const others = uniqueJobs(vm.holders).filter((other) => other.ticket !== job.ticket);
  // Without an `api`, a job has its own type there.
  const purpose = hostsText(job) || (job.job.endsWith(job.api) ? "" : job.api);
  return [jobTitle(job), " ", note([...others.map((other) => `+ ${other.job}`), purpose].filter(Boolean).join(", "))];
}

function useText({ holders, limit, exclusive }) {
  if (exclusive) return "held exclusively";
  return limit === null ? `${plural(holders.length, "holder")}, no limit` : `${holders.length} of ${plural(limit, "permit")} taken`;
}

function holderSummary(vm, job) {
  if (!vm.holders.length) return [];
  if (isResource(vm)) {
    const controllers = new Set(vm.holders.map((holder) => holder.controller));
    return [controllers.size > 1 ? plural(controllers.size, "controller") : withMiddleEllipsis(job.controller)];
  }
  if (job.on_hold) return [job.api.replace(/^held by /, "")];
  return [job.left ? note(withMiddleEllipsis(`last: ${job.controller}`)) : withMiddleEllipsis(job.controller)];
}

function progressSummary(vm, job) {
  const request = job.resource ? job : vm.waiters.find((waiter) => waiter.adding);
  if (request) return [note(permitText(request).replace(/^resource /, ""))];
  if (job.reservation && job.left) {
    const { step, left_at: leftAt } = job.reservation;
    return [note(step == null ? "no step, " : `step ${step}, `, ageElement(leftAt), step == null ? "" : " ago")];
  }
  if (job.progress?.total > 0) return [progressBar(job), " ", percentText(job.progress)];
  if (job.progress) return [amountText(job.progress)];
  if (job.reservation?.step != null) return [note(`in step ${job.reservation.step}`)];
  return job.phase && !job.on_hold ? [note(job.phase)] : [];
}
