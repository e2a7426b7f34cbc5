// Sign-in, and the dialogs for abort, retry, discard and evict. The token is kept until the tab is closed.

import { element, jobTitle } from "./dom.js";
import { asyncJob, awaitsStep, displayName, fullName, guestName, isResource, uniqueJobs } from "./jobs.js";

const $ = (id) => document.getElementById(id);
const TOKEN_KEY = "distjob token";
let userName = "";
let onChange = () => {}; // called after a sign-in, sign-out or action, with a notice or ""

const signedIn = () => userName !== "";

async function callApi(path, token, body) {
  const headers = { authorization: `Bearer ${token}` };
  if (body) headers["content-type"] = "application/json";
  const response = await fetch(path, { method: body ? "POST" : "GET", headers, body: body && JSON.stringify(body) });
  const data = await response.json();
  if (!response.ok) throw new Error(data.error);
  return data;
}

export async function init(callback) {
  onChange = callback;
  $("account").hidden = false;
  $("account").addEventListener("click", () => (signedIn() ? signOut() : signIn()));
  $("cancel").addEventListener("click", () => $("dialog").close());
  const token = sessionStorage.getItem(TOKEN_KEY);
  if (token) await authenticate(token).catch(signOut);
}

async function authenticate(token) {
  userName = (await callApi("v1/me", token)).name;
  sessionStorage.setItem(TOKEN_KEY, token);
  $("account").textContent = `Sign out ${userName}`;
  onChange("");
}

function signOut() {
  userName = "";
  sessionStorage.removeItem(TOKEN_KEY);
  $("account").textContent = "Sign in";
  onChange("");
}

// Return the focus to the button that opened the dialog. Its row may have been re-rendered since.
function restoreFocus(row, key) {
  const focused = document.activeElement;
  if (focused !== document.body && !$("dialog").contains(focused)) return;
  const item = document.querySelector(`#vms > [data-row="${CSS.escape(row)}"]`);
  (item?.querySelector(`[data-key="${key}"]`) ?? item?.querySelector("button") ?? $("vms")).focus();
}

function showDialog(title, confirmLabel, content, onConfirm) {
  const { key } = document.activeElement.dataset;
  const row = document.activeElement.closest("[data-row]")?.dataset.row;
  $("title").textContent = title;
  $("confirm").textContent = confirmLabel;
  $("body").replaceChildren(...content);
  $("dialog-error").hidden = true;
  $("form").onsubmit = async (event) => {
    event.preventDefault();
    $("confirm").disabled = true;
    try {
      await onConfirm();
      $("dialog").close();
    } catch (error) {
      $("dialog-error").textContent = error.message;
      $("dialog-error").hidden = false;
    } finally {
      $("confirm").disabled = false;
    }
  };
  $("dialog").onclose = () => row && restoreFocus(row, key);
  $("dialog").showModal();
  $("body").querySelector("input")?.focus();
}

// Show a dialog that changes `vm`. It repeats the namespace, because two namespaces can have VMs of
// the same name, and their dashboards look alike.
function confirmChange(vm, title, confirmLabel, content, onConfirm) {
  const facts = [["Namespace", `${$("namespace").textContent} (${$("backend").textContent})`], [isResource(vm) ? "Resource" : "VM", fullName(vm)]];
  const target = element("dl", { id: "target" }, ...facts.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
  showDialog(`${title} ${displayName(vm)}`, confirmLabel, [target, ...content], onConfirm);
}

function signIn() {
  const input = element("input", { type: "password", id: "token", autocomplete: "off" });
  showDialog("Sign in", "Sign in", [element("label", {}, "Token ", input)], () => authenticate(input.value.trim()));
}

async function runAction(path, body, resultPrefix, noResult = "the selected jobs had already ended") {
  const name = guestName(body.vm); // before the VM becomes idle
  const { jobs } = await callApi(path, sessionStorage.getItem(TOKEN_KEY), body);
  onChange(`${body.resource ? `Resource ${body.resource}` : `VM ${name}`}: ${jobs.length ? `${resultPrefix} ${jobs.map((job) => `${jobTitle(job)} of ${job.controller}`).join(", ")}` : noResult}`);
}

function abort(vm, job) {
  const reason = element("input", { id: "reason", maxlength: 150, autocomplete: "off" });
  const [text, confirmLabel, result] = job.resource
    ? [`waits for resource ${job.resource}, and will be cancelled. Its caller gets an error that names ${userName}.`, "Cancel the request", "cancelled:"]
    : [`will be asked to stop. ${awaitsStep(job) ? "Its next step" : "Its owner"} sees that ${userName} sent the request, and decides whether to stop.`, "Ask to abort", "asked to abort:"];
  confirmChange(vm, "Abort on", confirmLabel, [element("p", {}, `${jobTitle(job)} of ${job.controller} ${text}`), element("label", {}, "Reason ", reason)], () =>
    runAction("v1/abort", { vm: vm.vm, ticket: job.ticket, reason: reason.value }, result),
  );
}

function retry(vm, job) {
  const text = `${job.accepted.name ?? job.job} was given up. A worker will continue it with new attempts, so first remove the cause of its error.${job.abort ? " The request to abort it remains." : ""}`;
  confirmChange(vm, "Retry on", "Retry", [element("p", {}, text)], () => runAction("v1/retry", { vm: vm.vm, ticket: job.ticket }, "retried:"));
}

// Return a paragraph for each of the jobs that is reserved, for a dialog that can remove it.
const lossWarnings = (jobs) =>
  jobs.filter((job) => job.reservation).map((job) => element("p", {}, "If you remove its job, the operation ", element("bdi", {}, job.reservation.operation), " loses the VM, and its steps are refused."));

function discard(vm, job) {
  const text = job.on_hold
    ? `The VM is on hold${job.phase ? `: "${job.phase}"` : ""}. Discarding releases the hold.`
    : `${jobTitle(job)} has no owner; its last owner was ${job.controller}. Discarding ends the job. It neither stops the job's work nor undoes its changes.`;
  confirmChange(vm, "Discard on", "Discard", [element("p", {}, text), ...lossWarnings([job])], () => runAction("v1/discard", { vm: vm.vm, ticket: job.ticket }, "discarded:"));
}

function evict(vm) {
  const jobs = [...uniqueJobs(vm.holders), ...vm.waiters];
  const boxes = jobs.map((job) => element("input", { type: "checkbox", value: job.ticket }));
  const labels = jobs.map((job, index) =>
    element("label", { class: "check" }, boxes[index], ` ${jobTitle(job)} of ${job.controller} (${job.host}, pid ${job.pid})${job.vms?.length ? ` for ${job.vms.map(guestName).join(", ")}` : ""}, ${job.slot ? `holds, token ${job.token}` : job.resource ? `waits for resource ${job.resource}` : "waits"}`),
  );
  const reason = element("input", { id: "reason", maxlength: 150, autocomplete: "off" });
  const [title, risk] = isResource(vm)
    ? ["Evict from resource", "It may still be using the resource when the next waiter gets its permit."]
    : ["Evict jobs on", "It may still be changing the VM, and only a guard at the resource can refuse it."];
  const text = `Stop the holder first if you can. ${risk}`;
  confirmChange(vm, title, "Evict by force", [element("p", {}, text), ...lossWarnings(isResource(vm) ? [] : jobs), ...labels, element("label", {}, "Reason (shown to evicted waiters) ", reason)], async () => {
    const tickets = boxes.filter((box) => box.checked).map((box) => box.value);
    if (!tickets.length) throw new Error("Choose at least one job.");
    const waiting = vm.waiters.map((job) => job.ticket).filter((ticket) => tickets.includes(ticket));
    // The job of a request with limits has another ticket than the request had while it waited.
    let noResult = waiting.length ? "nothing was evicted: the request has left this queue, and may be running or in another queue" : undefined;
    // Each step of a reserved job has another ticket, too.
    if (jobs.some((job) => job.reservation && tickets.includes(job.ticket))) noResult = "nothing was evicted: the job has ended, or another step has begun";
    await runAction("v1/evict", { vm: vm.vm, resource: vm.resource, tickets, waiting, reason: reason.value }, "evicted:", noResult);
  });
}

// Return the buttons for the actions that the signed-in user can take on this VM or resource.
export function actionButtons(vm) {
  if (!signedIn() || vm.holders.length + vm.waiters.length === 0) return [];
  const job = asyncJob(vm) ?? vm.waiters.find((waiter) => waiter.resource && waiter.alive && waiter.job.startsWith("async "));
  const button = (text, key, onclick) => element("button", { type: "button", "data-key": key, "aria-label": `${text} on ${displayName(vm)}`, onclick }, text);
  return [
    job && !job.abort && !job.on_hold && button("Abort", "abort", () => abort(vm, job)),
    job?.left && job.accepted?.given_up && button("Retry", "retry", () => retry(vm, job)),
    job?.left && button("Discard", "discard", () => discard(vm, job)),
    button("Evict", "evict", () => evict(vm)),
  ].filter(Boolean);
}
