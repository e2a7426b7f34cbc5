// Answers questions about the status of a VM or resource, as the server sends it, and about its jobs.
// Unless a comment says otherwise, `vm` can also be a resource.

const SIZE_UNITS = [[2 ** 40, "TiB"], [2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]];

export const isResource = (vm) => "resource" in vm;

// Return the row's key. A VM and a resource can have the same name.
export const rowKey = (vm) => (isResource(vm) ? `resource ${vm.resource}` : `vm ${vm.vm}`);

export const historyUrl = (name) => `history?${new URLSearchParams({ vm: name })}`;

// Return the guest's name if the server knows it, and otherwise the VM's key.
export const displayName = (vm) => vm.resource ?? vm.name ?? vm.vm;

// Return the display name, followed by the VM's key if that is different.
export const fullName = (vm) => (vm.name && vm.name !== vm.vm ? `${vm.name} (${vm.vm})` : displayName(vm));

// The names of the busy guests, by VM. The page's event stream fills it.
export const guestNames = new Map();
export const guestName = (key) => guestNames.get(key) ?? key;

export const asyncJob = (vm) => vm.holders.find((job) => job.slot === "async");

// Return the job that a VM's line describes.
export const mainJob = (vm) => asyncJob(vm) ?? vm.holders[0] ?? vm.waiters[0];

// A job that holds two slots is listed twice. Keep one entry per ticket.
export const uniqueJobs = (jobs) => [...new Map(jobs.map((job) => [job.ticket, job])).values()];

// Return the waiters. An async job that waits in add_limits is shown as a holder, and is left out.
export const queue = (vm) => vm.waiters.filter((job) => !(job.adding && asyncJob(vm)));

// A request whose session has ended stays in the queue until the next write, but it does not wait.
export const waiterCount = (vm) => queue(vm).filter((job) => job.alive).length;

// A job that was detached or orphaned is not alive. A manual hold has no owner on purpose, and so
// has a reserved job between two steps.
export const awaitsStep = (job) => Boolean(job.left && job.reservation);
export const isLost = (job) => !job.alive && !job.on_hold && !job.awaits_worker && !awaitsStep(job);

// Return why a job has no owner, or "" if it has one.
export function ownerlessReason(job) {
  if (!job.left) return job.alive ? "" : "session ended";
  if (job.on_hold) return "on hold";
  if (job.reservation) return "waiting for a step";
  if (!job.accepted) return job.left;
  if (!job.awaits_worker) return "given up";
  return job.accepted.waits_for?.length ? "waiting for permits" : "waiting for a worker";
}

// Return where libvirt does the work: the source and target of a migration, a single host, or "".
export function hostsText({ labels: { source, target } }) {
  if (target) return `${source || "?"} → ${target}`;
  return source ? `on ${source}` : "";
}

export const permitText = (job) => `resource ${job.resource}${job.place ? ` (position ${job.place})` : ""}`;

// Return the share of the work that is done, such as "30 %", or "" if the total is unknown.
export const percentText = ({ done, total }) => (total > 0 ? `${Math.round((100 * done) / total)} %` : "");

// Return the amount of work that is done, such as "1.2 of 4.0 GiB".
export function amountText({ done, total, unit: ownUnit }) {
  const isSize = ownUnit === "bytes" || ownUnit === "B";
  const [size, unit] = (isSize && SIZE_UNITS.find(([bytes]) => Math.max(done, total ?? 0) >= bytes)) || [1, ownUnit];
  const digits = size > 1 ? { minimumFractionDigits: 1, maximumFractionDigits: 1 } : {};
  const amount = (value) => Number((value / size).toPrecision(6)).toLocaleString(undefined, digits);
  return `${amount(done)}${total == null ? "" : ` of ${amount(total)}`}${unit ? ` ${unit}` : ""}`;
}
