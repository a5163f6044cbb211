// Polls the nameserver every two seconds and renders the response. Reports failed requests and stale data.
//
// The headline and the title show the nameserver's verdict. Nothing is green unless the data is known to be current.

import { duration, make, show } from "./elements.js";
import { refreshFindings, worstVerdict } from "./findings.js";
import { consoleLink, drawLists } from "./lists.js";
import { drawMap } from "./map.js";
import { recordSample } from "./rates.js";
import { searchField } from "./search.js";
import { drawTablePage, selectedTable } from "./table_page.js";
import { drawTimeline, isTimelineSelected, refreshTimeline } from "./timeline.js";

// URLs are relative, because a proxy may serve the console under a path prefix.
const DATA_URL = new URL("data", import.meta.url);
const POLL_INTERVAL_MS = 2_000;
const REQUEST_TIMEOUT_MS = 5_000;
const STALE_AFTER_MS = 10_000; // Data that has not changed for longer than this is stale.
// A hidden tab polls only to keep its title current, and browsers may delay its timers by a minute.
const HIDDEN_POLL_INTERVAL_MS = 30_000;
const HIDDEN_STALE_AFTER_MS = 100_000;

const pause = document.getElementById("pause");
const fresh = document.getElementById("fresh");
const verdict = document.getElementById("verdict");
const LEVELS = {
  good: { label: "OK", sign: "✓" },
  warning: { label: "Warning", sign: "!" },
  bad: { label: "Problem", sign: "✕" },
  lost: { label: "No answer", sign: "?" },
  paused: { label: "Paused", sign: "?" },
};
const VIEWS = ["content", "timeline-page", "table-page"];

let data = null;
let updatedAt = null; // The time when `data` last changed, on the wall clock, which also runs while a laptop sleeps.
let failure = null; // The reason why the last request failed.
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
  for (const id of VIEWS) document.getElementById(id).hidden = true;
}

// Fetches the data. Returns a message if the request failed, and null otherwise.
async function poll() {
  let response;
  try {
    response = await fetch(DATA_URL, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.status === 401 || response.status === 403) forgetData();
    if (!response.ok) return httpErrorMessage(response.status);
    const next = await response.json();
    if (next.at !== data?.at) updatedAt = new Date();
    data = next;
  } catch {
    return `The nameserver at ${location.host} does not answer.`;
  }
  return null;
}

async function refresh() {
  clearTimeout(timer);
  // The data may have aged since the last response, and the request may hang.
  if (data) drawHeadline();
  if (polling || paused) return;

  polling = true;
  failure = await poll();
  polling = false;
  timer = setTimeout(refresh, document.hidden ? HIDDEN_POLL_INTERVAL_MS : POLL_INTERVAL_MS);

  drawHeadline();
  if (failure) return;
  refreshFindings(data.verdict).then(drawHeadline);

  if (document.hidden) return;
  recordSample(data);
  drawHeader();
  drawContent();
  if (isTimelineSelected()) refreshTimeline();
}

// Returns the headline that replaces the nameserver's verdict while the page has no current data, and otherwise null.
function interruption() {
  if (paused) return { level: "paused", text: "Updates are paused." };
  if (failure) return { level: "lost", text: failure };

  const age = Date.now() - updatedAt;
  if (age <= (document.hidden ? HIDDEN_STALE_AFTER_MS : STALE_AFTER_MS)) return null;
  return { level: "lost", text: `The data is old: it has not changed for ${duration(age / 1000)}.` };
}

const link = ({ endpoint }) => [consoleLink(endpoint, data.endpoint), " "];

function drawHeadline() {
  const interrupted = interruption();
  const { level, text, more = [] } = interrupted ?? worstVerdict(data.verdict);
  const isStandby = typeof data?.standby_of === "string";
  const title = [LEVELS[level].label, isStandby && "Standby", data?.cluster, "Stela console"];
  document.title = title.filter(Boolean).join(" · ");

  // Without a leader, the nameserver answers from its own copy of the metadata, which no longer changes.
  const isStale = interrupted !== null || !data.nameservers.some(({ leads }) => leads);
  document.body.className = [level, isStale && "stale", isStandby && "standby"].filter(Boolean).join(" ");

  const since = updatedAt?.toLocaleTimeString([], { hourCycle: "h23" });
  const staleNotice = interrupted
    ? `Everything below is from ${since}.`
    : "No leading nameserver confirms the states below. They are the last known ones, and may be wrong.";
  const others = level === "lost" && data ? data.nameservers.filter((row) => row.endpoint !== data.endpoint) : [];
  show(verdict,
    make("span", { class: "sign", "aria-hidden": "true" }, LEVELS[level].sign),
    make("div", {},
      make("h1", {}, text),
      more.length ? make("ul", {}, more.map((cause) => make("li", {}, cause))) : null,
      isStale && data ? make("p", {}, staleNotice) : null,
      others.length ? make("p", {}, "Ask another nameserver: ", others.map(link)) : null));
  show(fresh, interrupted ? "no new data" : `updated ${since}`);
}

function drawHeader() {
  show(document.getElementById("cluster"), data.cluster);
  show(document.getElementById("source"), `as seen by ${data.endpoint}, version ${data.version}`);
  show(document.getElementById("primary"), data.standby_of);
}

// Renders the view that the URL names: the overview, the timeline or the page of a table.
function drawContent() {
  if (!data) return;
  const table = selectedTable();
  const view = table ? "table-page" : isTimelineSelected() ? "timeline-page" : "content";
  for (const id of VIEWS) document.getElementById(id).hidden = id !== view;
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.hash === location.hash ? "page" : null;
  searchField.hidden = table !== null;
  searchField.placeholder = view === "content" ? "Search tables, tablets and zones" : "Search events";

  drawTablePage(table, data);
  if (view === "timeline-page") drawTimeline();
  if (view !== "content") return;
  drawLists(data);
  drawMap(data);
}

searchField.addEventListener("input", drawContent);
addEventListener("hashchange", () => {
  drawContent();
  if (isTimelineSelected()) refreshTimeline();
  scrollTo(0, 0);
});

pause.addEventListener("click", () => {
  paused = !paused;
  show(pause, paused ? "Continue" : "Pause");
  refresh();
});
document.addEventListener("visibilitychange", refresh);
refresh();
