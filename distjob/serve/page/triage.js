// Decides the state of a row, whether it needs an operator, how urgently, and what to do next.
//
// Some problems, such as an orphan, last until a person acts, so they need an operator at once.
// Others, such as stalled progress, often pass by themselves. They are shown as a warning after
// 10 s, and need an operator only if they last much longer.

import { asyncJob, awaitsStep, isLost, isResource, mainJob, ownerlessReason } from "./jobs.js";

const WARNING_SECONDS = 10; // must match STALE_PROGRESS in cli/output/rows.py
// The following times are those of the alerts in deploy/prometheus/alerts.yaml.
const TEN_MINUTES = 600;
const HOUR = 3600;
const DAY = 86400;

const operatorIf = (condition) => condition && "operator";

// Return the level of a problem that may pass by itself, and that has lasted for `seconds`.
const levelAfter = (seconds, operatorSeconds) => (seconds >= operatorSeconds ? "operator" : seconds >= WARNING_SECONDS && "warning");

const blocks = (vm, holder) => vm.waiters.some((waiter) => waiter.alive && waiter.waits_for.includes(holder.ticket));

// Return the time of a holder's grant, or of its latest progress. An async job's progress counts
// for that job, and for the nested job of the same owner.
const lastActivity = (holder, job) => Math.max(holder.since, (holder.session === job?.session && job.progress_since) || 0);

// Return whether a holder is older than the alerts allow. A VM's permits are judged in its own row.
function isHeldVeryLong(vm, holder, { job, age }) {
  if (!holder.alive || holder.vms?.length) return false;
  return age(lastActivity(holder, job)) >= (isResource(vm) || holder.slot === "async" ? DAY : HOUR);
}

const IF_IT_HANGS = "If an async job hangs, first ask it to stop with `distjob abort`. If a job still hangs, kill the holder's process, which affects all jobs of that process, on all VMs. Evict a job only if you cannot kill the process.";

// The problems that a row can have, the most urgent first.
// - `level` returns "operator", "warning" or a false value. `job` is the VM's async job, if any,
//   and `age` returns the seconds since a timestamp.
// - `state` replaces the state of the row's job.
// - `next` is the next step in the table, and `advice` explains it in the open row, with commands
//   in backticks.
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
    next: "Follow the advice at the top",
  },
  {
    level: (vm, { job }) => operatorIf(job?.left && isLost(job) && !job.accepted),
    next: "Check if its work still runs",
    advice: "The job has no owner, but its work may continue. If the job belongs to a libvirt call, `distjob libvirt sync` on the host ends it when that work is over. Otherwise wait for the work to end, or stop it, and inspect the VM. Then end the job with `distjob discard`, or clean up with `distjob adopt`.",
    runbook: "A job is orphaned",
  },
  {
    level: (vm, { job }) => operatorIf(job?.left && isLost(job)),
    next: "Fix the last error, then retry",
    advice: "No worker continues this job. Remove the cause of its last error, and continue the job with `distjob retry`. If it cannot succeed, repair the VM, and end the job with `distjob discard`.",
    runbook: "A job is given up",
  },
  {
    level: (vm, { job, age }) => operatorIf(job && awaitsStep(job) && age(job.reservation.left_at) >= HOUR),
    next: "Check its workflow in the engine",
    advice: "No step has run for over an hour. If the workflow only waits, leave the job alone. If the workflow has ended, inspect the VM, and end the job with `distjob discard`.",
    runbook: "A reservation is abandoned",
  },
  {
    // A healthy job may report its progress rarely, for example once for each disk.
    level: (vm, { job, age, isWorking }) => isWorking && job.progress_since !== null && levelAfter(age(job.progress_since), HOUR),
    state: "stalled",
    next: "Check whether the job hangs",
    advice: `The job's progress does not change. ${IF_IT_HANGS}`,
    runbook: "A VM is stuck",
  },
  {
    // Waiters time out and are replaced, so the age of the job that blocks them is what counts.
    level(vm, { job, age }) {
      const blockers = isResource(vm) ? [] : vm.holders.filter((holder) => holder !== job && holder.alive && blocks(vm, holder));
      return levelAfter(Math.max(...blockers.map((holder) => age(lastActivity(holder, job)))), TEN_MINUTES);
    },
    state: "blocking",
    next: "Check whether the job hangs",
    advice: `A job that is normally short blocks other requests. ${IF_IT_HANGS}`,
    runbook: "A VM is stuck",
  },
  {
    level: (vm, context) => operatorIf(vm.holders.some((holder) => isHeldVeryLong(vm, holder, context))),
    state: "held very long",
    next: "Check whether the job hangs",
    advice: `A job is much older than usual, and reports no progress. ${IF_IT_HANGS}`,
    runbook: "A VM is stuck",
  },
  {
    level(vm, { job, age }) {
      // Delegated jobs are accepted all at once, and normally wait their turn.
      if (!job?.awaits_worker || job.accepted.parent || job.accepted.waits_for?.length) return false;
      return levelAfter(age(Math.max(job.since, job.accepted.retry_at ?? 0)), TEN_MINUTES);
    },
    next: "Start a worker for this job",
    advice: "No worker has taken this job. Start a worker that has a handler for the job's name, or raise the concurrency of the workers.",
    runbook: "A VM is stuck",
  },
];

// Set the `state`, `problem`, `level` and `rank` of each row. The most urgent row has the lowest
// rank. `readAt` is the time of the last read of the store. The current time would be wrong in an
// outage, because every job would then seem to stall.
export function triage(rows, readAt) {
  // A delegated job that no worker has started is no sign that its parent's work goes on.
  const delegated = rows.map(asyncJob).filter((job) => job?.accepted?.parent && (!job.left || job.accepted.waits_for?.length));
  const parents = new Set(delegated.map((job) => job.accepted.parent.join("\n")));

  // Whether the async job should make progress. One that waits for an owner, for a permit or for
  // its delegated jobs is not stalled.
  const isWorking = (vm, job) => job?.alive && !waitsInAddLimits(vm) && !parents.has(`${vm.vm}\n${job.accepted?.ticket}`);
  const age = (timestamp) => readAt - timestamp;

  for (const vm of rows) {
    const job = asyncJob(vm);
    Object.assign(vm, judge(vm, { job, age, isWorking: isWorking(vm, job) }));
    vm.state = vm.problem?.state ?? jobState(vm);
  }
}

const waitsInAddLimits = (vm) => vm.waiters.some((waiter) => waiter.adding);

function judge(vm, context) {
  const levels = PROBLEMS.map((problem) => problem.level(vm, context));
  for (const [group, level] of ["operator", "warning"].entries()) {
    const index = levels.indexOf(level);
    if (index >= 0) return { problem: PROBLEMS[index], level, rank: group * PROBLEMS.length + index };
  }
  // The other rows have no problem. A long wait or a forgotten manual hold is still of interest, but
  // a wait for a permit is what a limit is for.
  const hasLongWait = !isResource(vm) && vm.waiters.some((waiter) => waiter.alive && !waiter.resource && context.age(waiter.since) >= WARNING_SECONDS);
  return { problem: null, level: "", rank: 2 * PROBLEMS.length + (hasLongWait ? 0 : context.job?.on_hold ? 1 : 2) };
}

// Return the state of the row's job, in the words of `distjob status` where that has one.
function jobState(vm) {
  if (isResource(vm)) return vm.holders.map(ownerlessReason).find(Boolean) ?? (vm.holders.length ? "in use" : "waiting");
  const job = mainJob(vm);
  if (ownerlessReason(job)) return ownerlessReason(job);
  if (job.abort) return "abort requested";
  if (job.resource || waitsInAddLimits(vm)) return "waiting for permits";
  return job.slot ? "running" : "waiting";
}
