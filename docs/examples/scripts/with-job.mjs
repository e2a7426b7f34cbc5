import { spawn } from "node:child_process";
import { once } from "node:events";

export async function withJob(vm, options, work) {
  const hold = 'echo "$DISTJOB_FENCE"; read line';
  const child = spawn("distjob", ["run", vm, ...options, "--", "sh", "-c", hold], { stdio: ["pipe", "pipe", "inherit"] });
  child.stdin.on("error", () => {}); // the exit code shows that the child has gone
  const lost = new AbortController();
  const exit = once(child, "close").then(([code]) => (lost.abort(), code));
  const fence = await Promise.race([once(child.stdout, "data"), exit.then(() => null)]);
  if (!fence) throw new Error(`the job on ${vm} was not granted: exit code ${await exit}`);
  let result;
  try {
    result = await work(String(fence).trim(), lost.signal);
    child.stdin.write("done\n");
  } finally {
    child.stdin.end();
    await exit;
  }
  if ((await exit) !== 0) throw new Error(`the job on ${vm} was lost`);
  return result;
}

export const oneStep = ["--job", "modify"];
export const severalSteps = ["--async", "maintenance", "--on-owner-loss", "orphan"];
