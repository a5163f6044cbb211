// The timeline, at `#timeline`: the cluster's events by day, newest first. Filters apply to the loaded events.

import { make, number, pluralize, show } from "./elements.js";
import { matches } from "./search.js";

const PAGE_EVENTS = 100;
const MAX_EVENTS = 5_000; // A page that stays open drops its oldest events beyond this number.
const REQUEST_TIMEOUT_MS = 5_000;

const dayFormat = new Intl.DateTimeFormat("en", { dateStyle: "full" });
const timeFormat = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const kindButtons = document.getElementById("event-kinds");
const warningsOnly = document.getElementById("warnings-only");
const olderButton = document.getElementById("older-events");

let events = null; // The loaded events without gaps, or null before the first response.
let hasOlder = false;
let notice = ""; // The nameserver's note, or the reason why the last request failed.
let selectedKind = "";
let isRefreshing = false;

export const isTimelineSelected = () => location.hash === "#timeline";

// Fetches the newest events. Older ones are kept if they overlap with the response, so that the list has no gap.
export async function refreshTimeline() {
  if (isRefreshing) return;
  isRefreshing = true;
  const page = await fetchPage({});
  isRefreshing = false;

  if (page) {
    const last = page.events.at(-1);
    const overlap = page.more && events ? events.findIndex(({ id, time }) => id === last.id && time === last.time) : -1;

    // A grouped event that recurs moves to the top with a new ID.
    const hasMoved = (old) =>
      page.events.some((event) => event.count > 1 && event.kind === old.kind && event.first_time === old.first_time);
    const older = overlap < 0 ? [] : events.slice(overlap + 1).filter((old) => !hasMoved(old));
    setEvents([...page.events, ...older], older.length ? hasOlder : page.more);
  }
  drawTimeline();
}

async function loadOlder() {
  const before = events.at(-1).id;
  const page = await fetchPage({ before });

  // A refresh or a second click may have changed the list in the meantime.
  if (page && events.at(-1)?.id === before) setEvents([...events, ...page.events], page.more);
  drawTimeline();
}

function setEvents(loaded, more) {
  events = loaded.slice(0, MAX_EVENTS);
  hasOlder = more || loaded.length > MAX_EVENTS;
}

// Returns one page of events, or null if the request fails.
async function fetchPage(parameters) {
  const url = new URL(`timeline?${new URLSearchParams({ limit: PAGE_EVENTS, ...parameters })}`, import.meta.url);
  let failure = "does not answer";
  try {
    const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.ok) {
      const page = await response.json();
      notice = page.note;
      return page;
    }
    failure = `answers with HTTP status ${response.status}`;
  } catch {
    // The default reason describes a timeout or a lost connection.
  }
  notice = `Events may be missing, because the nameserver ${failure}. Try stela cluster timeline.`;
  return null;
}

export function drawTimeline() {
  show(document.getElementById("event-notice"), notice || null);
  if (!events) return;

  const matching = events.filter(({ level, subject, text, reason }) =>
    (level === "warning" || !warningsOnly.checked) && matches(subject, text, reason));
  const ofKind = (filter) => matching.filter(({ kind }) => !filter || kind === filter);
  const kinds = [...new Set(["", selectedKind, ...events.map(({ kind }) => kind)])].sort();
  show(kindButtons, kinds.map((kind) =>
    make("button", { type: "button", value: kind, "aria-pressed": String(kind === selectedKind) },
      kind || "all", " ", make("small", {}, number(ofKind(kind).length)))));

  const visible = ofKind(selectedKind);
  const empty = events.length ? "No loaded event matches the filters." : "No event has been recorded yet.";
  show(document.getElementById("events"), visible.length ? days(visible) : make("p", { class: "empty" }, empty));

  olderButton.hidden = !hasOlder || events.length >= MAX_EVENTS;
  show(document.getElementById("event-count"),
    `${number(visible.length)} of ${pluralize(events.length, hasOlder ? "loaded event" : "event")}.`,
    ` Times are in the time zone ${timeFormat.resolvedOptions().timeZone}.`);
}

// Renders a heading and a list for each group of consecutive events on the same day.
function days(visible) {
  const groups = [];
  for (const event of visible) {
    const day = dayFormat.format(event.time);
    if (day !== groups.at(-1)?.day) groups.push({ day, items: [] });
    groups.at(-1).items.push(item(event));
  }
  return groups.map(({ day, items }) => [make("h3", {}, day), make("ol", {}, items)]);
}

function item({ time, kind, level, subject, text, reason }) {
  const instant = new Date(time).toISOString();
  return make("li", { class: `event ${level}` },
    make("time", { datetime: instant, title: instant }, timeFormat.format(time)),
    make("span", { class: "marker", role: "img", "aria-label": level }, level === "warning" ? "!" : null),
    make("small", { class: "kind" }, kind),
    make("p", {}, make("b", {}, subject), ": ", text, reason ? make("small", { class: "of" }, reason) : null));
}

kindButtons.addEventListener("click", ({ target }) => {
  selectedKind = target.closest("button")?.value ?? selectedKind;
  drawTimeline();
});
warningsOnly.addEventListener("change", drawTimeline);
olderButton.addEventListener("click", loadOlder);
