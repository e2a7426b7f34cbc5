// Helpers that build DOM elements and format times and counts.

// Create an element. String children become text nodes, so they are never parsed as HTML.
// Attributes and children that are false, null or undefined are skipped.
export function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") node.onclick = value;
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value != null) node.setAttribute(name, value);
  }
  node.append(...children.filter((child) => child !== "" && child != null && child !== false));
  return node;
}

export const note = (...children) => element("small", {}, ...children);

export function progressBar({ job, progress: { done, total } }) {
  const isKnown = total > 0;
  return element("progress", { max: isKnown ? total : 1, value: isKnown ? Math.min(done, total) : null, "aria-label": `progress of ${job}` });
}

const STORE_NAMES = { redis: "Redis", zookeeper: "ZooKeeper", sqlite: "SQLite" };

// Show in the page's header which namespace the server reads, and from which kind of store.
export function showNamespace({ namespace, backend }) {
  document.getElementById("namespace").textContent = namespace;
  document.getElementById("backend").textContent = STORE_NAMES[backend] ?? backend;
  document.getElementById("fleet").hidden = false;
}

// Make the children of `parent` equal to `wanted`, and keep the nodes that are already there. A
// browser drops a click if its target is replaced between the press and the release.
export function updateChildren(parent, wanted) {
  wanted.forEach((next, index) => {
    const node = parent.childNodes[index];
    if (!node) parent.append(next);
    else if (node.nodeName !== next.nodeName || node.dataset?.key !== next.dataset?.key) node.replaceWith(next);
    else if (node.nodeType === Node.TEXT_NODE) {
      if (node.data !== next.data) node.data = next.data;
    } else {
      if (node.open) next.open = true; // the user has expanded this <details>
      for (const name of node.getAttributeNames()) if (!next.hasAttribute(name)) node.removeAttribute(name);
      for (const { name, value } of next.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
      node.onclick = next.onclick;
      updateChildren(node, [...next.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

// Format a duration with at most two units, such as "3 min 5 s".
export function formatDuration(seconds) {
  const total = Math.max(0, Math.floor(seconds));
  const index = UNITS.findIndex(([size]) => total >= size);
  if (index < 0) return "0 s";
  const [size, unit] = UNITS[index];
  const text = `${Math.floor(total / size)} ${unit}`;
  const [nextSize, nextUnit] = UNITS[index + 1] ?? [0, ""];
  const remainder = nextSize ? Math.floor((total % size) / nextSize) : 0;
  return remainder ? `${text} ${remainder} ${nextUnit}` : text;
}

let clockOffset = 0; // the server's clock minus the browser's, in seconds

export function setServerTime(serverTime) {
  clockOffset = serverTime - Date.now() / 1000;
}

// The current time on the server's clock, in seconds.
export const now = () => Date.now() / 1000 + clockOffset;

// This locale writes 2026-12-25 03:12:00, which the history page and `distjob history` accept.
const ISO_LOCALE = "sv-SE";

// Format a server timestamp as a time of day on the browser's clock.
export const timeOfDay = (timestamp) => new Date((timestamp - clockOffset) * 1000).toLocaleTimeString(ISO_LOCALE);

// Format a server timestamp as a time of day, with the date if it is older than a day.
export const startTime = (timestamp) =>
  now() - timestamp < 86400 ? timeOfDay(timestamp) : new Date((timestamp - clockOffset) * 1000).toLocaleString(ISO_LOCALE);

// Create a <time> element that shows the time since a server timestamp. updateAges refreshes it.
export function ageElement(timestamp) {
  return element("time", { "data-since": timestamp, title: timeOfDay(timestamp) }, formatDuration(now() - timestamp));
}

export function updateAges(root) {
  for (const time of root.querySelectorAll("time[data-since]")) {
    const text = formatDuration(now() - Number(time.dataset.since));
    if (time.textContent !== text) time.textContent = text;
  }
}

// Return the type of a job or of a history entry, with its name or operation if it has one.
export function jobTitle({ job, accepted, reservation, job_name: name = accepted?.name ?? reservation?.operation }) {
  return name ? `${name} (${job})` : job;
}

export const plural = (count, singularForm, pluralForm = `${singularForm}s`) =>
  `${count.toLocaleString()} ${count === 1 ? singularForm : pluralForm}`;
