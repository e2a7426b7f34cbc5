// Decides whether a row needs an operator, how urgently, and what the operator should do.
//
// Some problems, such as an orphan, last until a person acts, so they need an operator at once.
// Others, such as stalled progress, often pass by themselves. They are shown as a warning after
// 10 s, and need an operator only if they last much longer.

import { now } from "./dom.js";
import { asyncJob, awaitsStep, isLost, isResource } from "./jobs.js";

const WARNING_SECONDS = 10; // must match STALE_PROGRESS in cli/output/rows.py
const TEN_MINUTES = 600; // as in the alert DistjobNoWorker
const HOUR = 3600; // as in the alert DistjobAbandonedReservation

const operatorIf = (condition) => condition && "operator";

// Return the level of a problem that began at `timestamp`, and that may pass by itself.
function levelSince(timestamp, operatorSeconds) {
  const seconds = now() - (timestamp ?? Infinity);
  return seconds >= operatorSeconds ? "operator" : seconds >= WARNING_SECONDS && "warning";
}

// The problems that a row can have, the most urgent first.
// - `level` returns "operator", "warning" or a false value. `job` is the VM's async job, if any.
// - `state` replaces the state of the row's job.
// - `next` is the next step in the table, and `advice` explains it in the open row, with commands in backticks.
// - `runbook` is a heading in docs/howto/runbooks.md.
const PROBLEMS = [
  {
    level: (vm) => operatorIf(vm.unreadable),
    state: "unreadable",
    next: "Repair the record in the store",
    runbook: "A VM is stuck",
  },
  {
    level: (vm) => operatorIf(vm.conflict),
    state: "host conflict",
    next: "Follow the advice above the table",
  },
  {
    level: (vm, job) => operatorIf(job?.left && isLost(job) && !job.accepted),
    next: "Once its work ends, discard the job",
    advice: "The job has no owner, but its work may continue. Wait for the work to end, or stop it, and inspect the VM. Then end the job with `distjob discard`, or clean up with `distjob adopt`.",
    runbook: "A job is orphaned",
  },
  {
    level: (vm, job) => operatorIf(job?.left && isLost(job)),
    next: "Fix the last error, then retry",
    advice: "No worker continues this job. Remove the cause of its last error, and continue the job with `distjob retry`. If it cannot succeed, repair the VM, and end the job with `distjob discard`.",
    runbook: "A job is given up",
  },
  {
    level: (vm, job) => operatorIf(job && awaitsStep(job) && now() - job.reservation.left_at > HOUR),
    next: "Look up the operation in its engine",
    advice: "No step has run for over an hour. If the workflow only waits, leave the job alone. If the workflow has ended, inspect the VM, and end the job with `distjob discard`.",
    runbook: "A reservation is abandoned",
  },
  {
    // A healthy job may report its progress rarely, for example once for each disk.
    level: (vm, job, isWorking) => isWorking && levelSince(job.progress_since, HOUR),
    state: "stalled",
    next: "Check whether the job hangs",
    advice: "The job's progress does not change. Check the holder's process and its host. If the job cannot finish, ask it to stop with `distjob abort`.",
    runbook: "A VM is stuck",
  },
  {
    // Waiters time out and are replaced, so the age of the sync job that blocks them is what counts.
    level: (vm) => levelSince(vm.holders.find((job) => job.slot !== "async" && job.alive && blocks(vm, job))?.since, TEN_MINUTES),
    state: "blocking",
    next: "Check whether the holder hangs",
    advice: "A sync job is normally short, and this one blocks other requests. If its holder hangs, kill that process, and the job expires. Evict the job only if you cannot kill the process.",
    runbook: "A VM is stuck",
  },
  {
    // Delegated jobs are accepted all at once, and normally wait their turn.
    level: (vm, job) => job?.awaits_worker && !job.accepted.parent && !job.accepted.waits_for?.length && levelSince(Math.max(job.since, job.accepted.retry_at ?? 0), TEN_MINUTES),
    next: "Start a worker for this job",
    advice: "No worker has taken this job. Start a worker that has a handler for the job's name, or raise the concurrency of the workers.",
    runbook: "A VM is stuck",
  },
];

const blocks = (vm, holder) => vm.waiters.some((waiter) => waiter.alive && waiter.waits_for.includes(holder.ticket));

// Set the `problem`, `level` and `rank` of each row. The most urgent row has the lowest rank.
// Return whether a rank has changed.
export function triage(rows) {
  // A delegated job that no worker has started is no sign that its parent's work goes on.
  const delegated = rows.map(asyncJob).filter((job) => job?.accepted?.parent && (!job.left || job.accepted.waits_for?.length));
  const parents = new Set(delegated.map((job) => job.accepted.parent.join("\n")));

  // Whether the async job should make progress. One that waits for an owner, for a permit or for
  // its delegated jobs is not stalled.
  const isWorking = (vm, job) => job && !job.left && !vm.waiters.some((waiter) => waiter.adding) && !parents.has(`${vm.vm}\n${job.accepted?.ticket}`);

  let changed = false;
  for (const vm of rows) {
    const job = asyncJob(vm);
    const verdict = judge(vm, job, isWorking(vm, job));
    changed ||= vm.rank !== verdict.rank;
    Object.assign(vm, verdict);
  }
  return changed;
}

function judge(vm, job, isWorking) {
  // The remedy for a permit without an owner is in the row of its VM.
  const levels = isResource(vm) && !vm.unreadable ? [] : PROBLEMS.map((problem) => problem.level(vm, job, isWorking));
  for (const [group, level] of ["operator", "warning"].entries()) {
    const index = levels.indexOf(level);
    if (index >= 0) return { problem: PROBLEMS[index], level, rank: group * PROBLEMS.length + index };
  }
  // The other rows have no problem. A long wait or a forgotten manual hold is still of interest, but
  // a wait for a permit is what a limit is for.
  const hasLongWait = !isResource(vm) && vm.waiters.some((waiter) => !waiter.resource && now() - waiter.since >= WARNING_SECONDS);
  return { problem: null, level: "", rank: 2 * PROBLEMS.length + (hasLongWait ? 0 : job?.on_hold ? 1 : 2) };
}
