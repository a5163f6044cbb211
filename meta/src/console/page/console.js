// Asks the nameserver every two seconds and draws what it says. Says so if it does not answer, or its data is old.

import { duration, make, show } from "./elements.js";
import { consoleAt, drawLists } from "./lists.js";
import { drawMap } from "./map.js";
import { learn } from "./rates.js";

const PERIOD = 2_000; // ms
const ANSWER_TIMEOUT_MS = 5_000; // ms; how long an answer may take
const OLD = 10_000; // ms; data that has not changed for longer is old

const [pause, fresh, verdict] = ["pause", "fresh", "verdict"].map((id) => document.getElementById(id));
const WORDS = { good: "OK", warning: "Warning", bad: "Problem", lost: "No answer" };
const SIGNS = { good: "✓", warning: "!", bad: "✕", lost: "?" };

let data = null;
let changed = 0; // when `data` became new, by the clock of this page
let heard = null; // the same as a time of day
let timer = null;
let asking = false;
let paused = false;

// What to tell the reader about an answer that is not the data.
function refused(status) {
  if (status === 401) return "You are not signed in. Reload the page, and sign in as a user of this cluster.";
  if (status === 403) {
    return "Your user may not see this page. Sign in as another user, or ask an administrator for the right to see it.";
  }
  return `The nameserver answers with HTTP status ${status}. Its log may say why.`;
}

async function ask() {
  let response;
  try {
    response = await fetch("/console/data", { cache: "no-store", signal: AbortSignal.timeout(ANSWER_TIMEOUT_MS) });
    if (!response.ok) return refused(response.status);
    const next = await response.json();
    if (next.at !== data?.at) [changed, heard] = [performance.now(), new Date()];
    data = next;
  } catch {
    return `The nameserver at ${location.host} does not answer.`;
  }
  const age = performance.now() - changed;
  return age > OLD ? `The data is old: it has not changed for ${duration(age / 1000)}.` : null;
}

async function refresh() {
  if (asking) return;
  asking = true;
  clearTimeout(timer);
  const trouble = await ask();
  asking = false;
  draw(trouble);
  if (!document.hidden && !paused) timer = setTimeout(refresh, PERIOD);
}

const link = ({ endpoint }) => [make("a", { href: consoleAt(endpoint) }, endpoint), " "];

function draw(trouble) {
  const said = trouble ? { level: "lost", text: trouble, more: [] } : data.verdict;
  const others = trouble && data ? data.nameservers.filter((n) => n.endpoint !== data.endpoint) : [];
  const since = heard?.toLocaleTimeString([], { hour12: false });
  document.title = `${WORDS[said.level]} · ${data?.cluster ?? "Stela"} · Stela console`;
  document.body.className = said.level;
  show(verdict,
    make("span", { class: "sign", "aria-hidden": "true" }, SIGNS[said.level]),
    make("div", {},
      make("h1", {}, said.text),
      trouble && data ? make("p", {}, `Everything below is from ${since}. This page goes on asking.`) : null,
      others.length ? make("p", {}, "Ask another nameserver: ", others.map(link)) : null,
      said.more.length ? make("ul", {}, said.more.map((text) => make("li", {}, text))) : null));
  show(fresh, trouble ? "no new data" : `updated ${since}`);
  if (!data || trouble) return;
  document.getElementById("content").hidden = false;
  show(document.getElementById("cluster"), data.cluster);
  show(document.getElementById("source"), `as seen by ${data.endpoint}, version ${data.version}`);
  learn(data);
  drawLists(data);
  drawMap(data);
}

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
