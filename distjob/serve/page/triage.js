// Decides how urgently a row needs an operator, and what a row shows that depends on other rows.

import { isStale, now } from "./dom.js";
import { asyncJob, awaitsStep, isLost, isResource } from "./row.js";

const ABANDONED_SECONDS = 3600; // as in the alert DistjobAbandonedReservation

// The reasons to list a VM early, the most urgent first. `job` is the VM's async job, if any.
const REASONS = [
  // Nothing but an operator ends an orphan or a given-up job.
  (vm, job) => job?.left && isLost(job),
  (vm, job, isWorking) => isWorking && isStale(job.progress_since),
  // The holder may hang. A wait for a permit is what a limit is for, so it does not count.
  (vm) => vm.waiters.some((waiter) => waiter.alive && !waiter.resource && isStale(waiter.since)),
  // No worker may be running. Delegated jobs are accepted all at once, and normally wait their turn.
  (vm, job) => job?.awaits_worker && !job.accepted.parent && !job.accepted.waits_for?.length && isStale(job.since),
  // The operation may have been abandoned.
  (vm, job) => job && awaitsStep(job) && now() - job.reservation.left_at > ABANDONED_SECONDS,
  (vm, job) => job?.on_hold,
];

// Return functions that judge one of these rows. They are valid until the rows change.
export function triage(rows) {
  // A delegated job that no worker has started is no sign that its parent's work goes on.
  const delegated = rows.map(asyncJob).filter((job) => job?.accepted?.parent && (!job.left || job.accepted.waits_for?.length));
  const parents = new Set(delegated.map((job) => job.accepted.parent.join("\n")));

  // Whether the async job should make progress. One that waits for an owner, for a permit or for
  // its delegated jobs is not stalled.
  function isWorking(vm) {
    const job = asyncJob(vm);
    return Boolean(job) && !job.left && !vm.waiters.some((waiter) => waiter.adding) && !parents.has(`${vm.vm}\n${job.accepted?.ticket}`);
  }

  // Return a number that is lowest for the most urgent row.
  function rank(vm) {
    if (vm.unreadable) return -1;
    // The remedy for a permit without an owner is in the row of its VM.
    const index = isResource(vm) ? -1 : REASONS.findIndex((applies) => applies(vm, asyncJob(vm), isWorking(vm)));
    return index < 0 ? REASONS.length : index;
  }

  return { isWorking, rank };
}

// Return a function that gives the tickets of a resource's waiters that the VMs in `rows` show.
export function shownWaiters(rows) {
  const id = (vm, resource, job) => [vm, resource, job.session].join("\n");
  const shown = new Set(rows.flatMap((vm) => vm.waiters.filter((job) => job.resource).map((job) => id(vm.vm, job.resource, job))));
  return ({ resource, waiters }) => waiters.filter((job) => job.vms?.some((vm) => shown.has(id(vm, resource, job)))).map((job) => job.ticket);
}
