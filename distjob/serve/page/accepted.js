// Joins the entries of an accepted or reserved job, so that the timeline draws it as one bar.
//
// The server sends a reserved job as one entry for the operation, and one for each step; see
// history/display.py.
//
// The history has an entry for each owner of an accepted job: the controller that accepted it, and a
// worker for each attempt. One more entry describes the whole job. Until the job ends, that entry has
// the first owner's token; afterwards only its period shows which owners belong to it. Any entry can be
// missing: it was too old, is outside the selected period, or its controller was killed.

const LEFT = new Set(["orphaned", "detached", "adopted"]);

// See is_accepted in history/rules.py.
const isWhole = (entry) => entry.slots.includes("async") && !entry.ticket.includes(".");
const isOwner = (entry) => entry.slots.includes("async") && entry.token !== null && !isWhole(entry);
const isOperation = (entry) => entry.ticket.startsWith("op-");
const hasEnded = (entry) => !LEFT.has(entry.outcome);

// Return the entries, with one in place of all those of an accepted or reserved job. That one has the
// replaced entries as `members`, and those of the owners as `owners` or `steps`.
export function joinAccepted(entries) {
  const jobs = entries.filter(isOperation).map((operation) => withSteps(operation, entries));
  const reserved = new Set(jobs.flatMap((job) => job.members));
  const others = entries.filter((entry) => !reserved.has(entry));
  const wholes = others.filter(isWhole);
  const chains = chainsOf(others.filter(isOwner), wholes);
  for (const owners of chains) {
    const whole = best(wholes, (each) => fit(each, owners));
    // With clock skew, an accepted job can also overlap its neighbours.
    if (whole && best(chains, (each) => fit(whole, each)) === owners) jobs.push(join(owners, whole));
    else if (owners[0].job_name) jobs.push(join(owners)); // no other jobs have a name
  }
  const replaced = new Set(jobs.flatMap((job) => job.members));
  return [...entries.filter((entry) => !replaced.has(entry)), ...jobs].sort((a, b) => a.start - b.start);
}

function withSteps(operation, entries) {
  const steps = entries.filter((entry) => isOwner(entry) && entry.job === operation.job && entry.job_name === operation.job_name);
  return { ...operation, members: [operation, ...steps], steps };
}

// Return a list of successive owners for each async job.
function chainsOf(owners, wholes) {
  const chains = [];
  for (const owner of owners.sort((a, b) => a.token - b.token)) {
    if (chains.length && continues(chains.at(-1).at(-1), owner, wholes)) chains.at(-1).push(owner);
    else chains.push([owner]);
  }
  return chains;
}

function continues(last, next, wholes) {
  if (hasEnded(last) || last.job !== next.job) return false;
  // The report of an adoption ends the old owner's entry at the time of the new one's request.
  if (last.outcome === "adopted" && last.ended === next.requested) return true;
  // The last owner of a job that an operator has removed ends with that job; see history/display.py.
  if (wholes.some((whole) => hasEnded(whole) && whole.end === last.end)) return false;
  // A report is missing. The job is the same, unless one was accepted or has ended in between.
  const separates = (whole) => (hasEnded(whole) ? last.waitEnd < whole.end && whole.end <= next.waitEnd : whole.token === next.token);
  return last.job_name === next.job_name && !wholes.some(separates);
}

// Return how well the owners fit a whole job, in seconds of overlap. A negative result excludes them.
function fit(whole, owners) {
  if (whole.job !== owners[0].job) return -1;
  if (!hasEnded(whole)) return whole.token === owners[0].token ? Infinity : -1;
  return Math.min(whole.end, owners.at(-1).end) - Math.max(whole.start, owners[0].waitEnd);
}

const best = (items, score) => items.filter((item) => score(item) >= 0).sort((a, b) => score(b) - score(a))[0];

function join(owners, whole) {
  const members = whole ? [whole, ...owners] : owners;
  const latest = whole && hasEnded(whole) ? whole : owners.at(-1);
  const start = Math.min(...members.map((entry) => entry.start));
  const waitEnd = Math.min(...members.map((entry) => entry.waitEnd));
  const end = Math.max(...members.map((entry) => entry.end));
  return { ...latest, token: owners.at(-1).token, requested: start, granted: waitEnd, start, waitEnd, end, members, owners };
}
