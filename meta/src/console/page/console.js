// Polls the nameserver every two seconds and renders the response. Reports failed requests and stale data.

import { duration, make, show } from "./elements.js";
import { findingsNotice, refreshFindings } from "./findings.js";
import { consoleLink, drawLists } from "./lists.js";
import { drawMap } from "./map.js";
import { recordSample } from "./rates.js";
import { searchField } from "./search.js";
import { drawTablePage, selectedTable } from "./table_page.js";

// URLs are relative, because a proxy may serve the console under a path prefix.
const DATA_URL = new URL("data", import.meta.url);
const POLL_INTERVAL_MS = 2_000;
const REQUEST_TIMEOUT_MS = 5_000;
const STALE_AFTER_MS = 10_000; // Data that has not changed for longer than this is stale.

const [pause, fresh, verdict] = ["pause", "fresh", "verdict"].map((id) => document.getElementById(id));
const LEVEL_LABELS = { good: "OK", warning: "Warning", bad: "Problem", lost: "No answer" };
const SIGNS = { good: "✓", warning: "!", bad: "✕", lost: "?" };

let data = null;
let changed = 0; // The time when `data` last changed, on the page's monotonic clock.
let updatedAt = null; // The wall-clock time of that change.
let timer = null;
let polling = false;
let paused = false;

// Returns the message to display for an HTTP error status.
function httpErrorMessage(status) {
  if (status === 401) return "You are not signed in. Reload the page, and sign in as a user of this cluster.";
  if (status === 403) {
    return "Your user may not see this page. Sign in as another user, or ask an administrator for the right to see it.";
  }
  return `The nameserver answers with HTTP status ${status}. Its log may say why.`;
}

// Hides what the viewer may no longer see.
function forgetData() {
  data = null;
  drawTablePage(null);
  for (const id of ["content", "table-page"]) document.getElementById(id).hidden = true;
}

// Fetches the data. Returns a message if the request failed or the data is stale, and null otherwise.
async function poll() {
  let response;
  try {
    response = await fetch(DATA_URL, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.status === 401 || response.status === 403) forgetData();
    if (!response.ok) return httpErrorMessage(response.status);
    const next = await response.json();
    if (next.at !== data?.at) [changed, updatedAt] = [performance.now(), new Date()];
    data = next;
  } catch {
    return `The nameserver at ${location.host} does not answer.`;
  }
  const age = performance.now() - changed;
  return age > STALE_AFTER_MS ? `The data is old: it has not changed for ${duration(age / 1000)}.` : null;
}

async function refresh() {
  if (polling) return;
  polling = true;
  clearTimeout(timer);
  const problem = await poll();
  polling = false;
  draw(problem);
  if (!problem) refreshFindings();
  if (!document.hidden && !paused) timer = setTimeout(refresh, POLL_INTERVAL_MS);
}

const link = ({ endpoint }) => [consoleLink(endpoint, data.endpoint), " "];

function draw(problem) {
  const headline = problem ? { level: "lost", text: problem, more: [] } : data.verdict;
  const others = problem && data ? data.nameservers.filter((n) => n.endpoint !== data.endpoint) : [];
  const since = updatedAt?.toLocaleTimeString([], { hour12: false });
  document.title = `${LEVEL_LABELS[headline.level]} · ${data?.cluster ?? "Stela"} · Stela console`;
  document.body.className = headline.level;
  show(verdict,
    make("span", { class: "sign", "aria-hidden": "true" }, SIGNS[headline.level]),
    make("div", {},
      make("h1", {}, headline.text),
      problem && data ? make("p", {}, `Everything below is from ${since}. This page goes on asking.`) : null,
      !problem && findingsNotice() ? make("p", {}, findingsNotice()) : null,
      others.length ? make("p", {}, "Ask another nameserver: ", others.map(link)) : null,
      headline.more.length ? make("ul", {}, headline.more.map((text) => make("li", {}, text))) : null));
  show(fresh, problem ? "no new data" : `updated ${since}`);
  if (!data || problem) return;
  show(document.getElementById("cluster"), data.cluster);
  show(document.getElementById("source"), `as seen by ${data.endpoint}, version ${data.version}`);
  recordSample(data);
  drawContent();
}

// Renders the overview, or the page of the table that the URL names.
function drawContent() {
  if (!data) return;
  const table = selectedTable();
  document.getElementById("content").hidden = searchField.hidden = table !== null;
  document.getElementById("table-page").hidden = table === null;
  drawTablePage(table, data);
  if (table) return;
  drawLists(data);
  drawMap(data);
}

searchField.addEventListener("input", drawContent);
addEventListener("hashchange", () => {
  drawContent();
  scrollTo(0, 0);
});

pause.addEventListener("click", () => {
  paused = !paused;
  show(pause, paused ? "Continue" : "Pause");
  clearTimeout(timer);
  if (!paused) refresh();
});
document.addEventListener("visibilitychange", () => {
  clearTimeout(timer);
  if (!document.hidden && !paused) refresh();
});
refresh();
