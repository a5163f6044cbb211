// Renders the findings of `stela doctor`, and computes the latencies of the tablets from the same responses.

import { make, number, pluralize, show, state } from "./elements.js";

const DIAGNOSIS_URL = new URL("diagnosis", import.meta.url);
const POLL_INTERVAL_MS = 6_000;
const REQUEST_TIMEOUT_MS = 30_000;
const LEVELS = {
  BAD: ["bad", "Problem"],
  WARNING: ["warning", "Warning"],
  ADVICE: ["note", "Advice"],
  NOTE: ["note", "Note"],
};

const section = document.getElementById("findings");
const problemList = section.querySelector("div");
const notes = section.querySelector("details");
let latest = {}; // The histograms of the last diagnosis, by tablet address.
let previous = {}; // The histograms of the diagnosis before it.
let nextPoll = 0;
let explainedVerdict = null; // The verdict for which the findings were last fetched, as JSON.
let displayedVerdict = null; // The verdict of the displayed findings.

// Returns the more severe of `verdict` and that of the displayed findings. They arrive in separate responses, and the
// headline must never be milder than a finding below it.
export function worstVerdict(verdict) {
  const severity = (candidate) => ["good", "warning", "bad"].indexOf(candidate?.level);
  return severity(displayedVerdict) > severity(verdict) ? displayedVerdict : verdict;
}

// Fetches and renders the findings, unless a request is running, or the last one is recent and had the same verdict.
export async function refreshFindings(verdict) {
  const current = JSON.stringify(verdict);
  if (nextPoll === Infinity || (current === explainedVerdict && performance.now() < nextPoll)) return;
  explainedVerdict = current;

  nextPoll = Infinity;
  const diagnosis = await fetchDiagnosis();
  nextPoll = performance.now() + POLL_INTERVAL_MS;

  previous = latest;
  latest = diagnosis.latencies ?? {};
  displayedVerdict = diagnosis.verdict;
  draw(diagnosis);
}

async function fetchDiagnosis() {
  try {
    const response = await fetch(DIAGNOSIS_URL, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    return response.ok ? await response.json() : { error: `the nameserver answers with HTTP status ${response.status}` };
  } catch {
    return { error: "the nameserver does not answer" };
  }
}

function draw({ findings = [], error }) {
  const problems = findings.filter(({ level }) => level !== "NOTE").map(finding);
  const remarks = findings.filter(({ level }) => level === "NOTE").map(finding);
  const empty = error ? `The cluster cannot be examined: ${error}. Try stela doctor.` : "stela doctor finds no problem.";
  show(problemList, problems.length ? problems : make("p", { class: "empty" }, empty));

  // The element is kept, so that it stays open across refreshes.
  notes.hidden = remarks.length === 0;
  show(notes, make("summary", {}, pluralize(remarks.length, "note")), remarks);
}

function finding({ level, is_advice: isAdvice, title, impact, consequences = [], remedy, commands }) {
  return make("article", { class: "finding" },
    make("h3", {}, state(...LEVELS[isAdvice ? "ADVICE" : level]), " ", title),
    make("p", {}, impact),
    consequences.length
      ? make("ul", { class: "consequences", "aria-label": "Consequences" },
        consequences.map((text) => make("li", {}, text)))
      : null,
    make("p", {}, make("b", {}, "Remedy:"), " ", remedy),
    commands.map((command) => make("code", {}, command)));
}

// Returns the bucket that contains the 99th percentile of a tablet's requests between the last two diagnoses. `kind`
// is "write" or "get".
export function p99Latency(endpoint, kind) {
  const before = previous[endpoint]?.[kind];
  const after = latest[endpoint]?.[kind];
  if (!after?.length || before?.length !== after.length) return "–";

  const counts = after.map(([, count], n) => count - before[n][1]);
  // The counts decrease when a tablet restarts.
  if (counts.at(-1) <= 0) return "–";
  const bucket = counts.findIndex((count) => count >= 0.99 * counts.at(-1));
  return after[bucket][0] === null ? `> ${seconds(after[bucket - 1][0])}` : `≤ ${seconds(after[bucket][0])}`;
}

const seconds = (s) => (s >= 1 ? `${s} s` : s >= 0.001 ? `${Number((s * 1e3).toFixed(1))} ms` : `${number(s * 1e6)} µs`);
