// Computes write rates, in entries per second, from the offsets in consecutive responses, and draws them as sparklines.
//
// A response without offsets is skipped, and the next one covers its interval. A longer pause leaves a gap in the line.

import { key, make, number } from "./elements.js";

const WINDOW_MS = 120_000; // The time span that a sparkline covers.
const MAX_GAP_MS = 10_000; // Samples that are further apart than this are not connected.

let last = null; // The latest response that had offsets.
let newest = 0; // The timestamp of the latest response.
let partitions = new Map(); // Maps a table key to the latest rates of its partitions.
const series = new Map(); // Maps "all", a table key or a tablet address to its [time, rate] samples.

// Records a response. Recording the same response again has no effect.
export function recordSample(data) {
  newest = data.at;
  if (data.tables.rows.every(({ entries }) => entries === null) || data.at === last?.at) return;

  const contiguous = last && data.at > last.at && data.at - last.at <= MAX_GAP_MS;
  partitions = new Map();
  for (const [name, rate] of contiguous ? ratesBetween(last, data, (data.at - last.at) / 1000) : []) {
    if (!series.has(name)) series.set(name, []);
    series.get(name).push([data.at, rate]);
  }

  for (const [name, line] of series) {
    while (line.length && line[0][0] < data.at - WINDOW_MS) line.shift();
    if (line.length === 0) series.delete(name);
  }
  last = data;
}

function ratesBetween(before, after, seconds) {
  const sum = (numbers) => numbers.reduce((total, n) => total + n, 0);
  const rates = new Map();
  const old = new Map(before.tables.rows.map((table) => [key(table), table]));
  const add = (name, entries) => rates.set(name, (rates.get(name) ?? 0) + entries / seconds);
  for (const { endpoint } of after.tablets.rows) add(endpoint, 0);

  for (const table of after.tables.rows) {
    const previous = old.get(key(table));
    // The entry count of a recreated table restarts at 0.
    if (!previous || previous.entries === null || table.entries === null || table.entries < previous.entries) continue;
    const written = table.map.offsets.map((offset, pid) => Math.max(0, offset - (previous.map.offsets[pid] ?? offset)));
    // A partition that a split has just created starts at its parent's offset, and those entries are not new.
    const hasSplit = sum(table.partitions) > sum(previous.partitions);
    const total = hasSplit ? sum(written) : table.entries - previous.entries;
    add(key(table), total);
    add("all", total);

    partitions.set(key(table), written.map((entries) => entries / seconds));
    for (const [pid, entries] of written.entries()) {
      const leader = after.tablets.rows[table.map.replicas[pid][0]];
      if (leader) add(leader.endpoint, entries);
    }
  }
  return rates;
}

// Returns the current rate, or null if it is unknown.
export function rate(name) {
  const [time, value] = series.get(name)?.at(-1) ?? [0, null];
  return newest - time <= MAX_GAP_MS ? value : null;
}

// Returns the highest rate of the last two minutes, or null if it is unknown.
export function highest(name) {
  const line = series.get(name);
  return line ? Math.max(...line.map(([, value]) => value)) : null;
}

// Returns the rate of a partition, or null if it is unknown.
export const partitionRate = (table, pid) => partitions.get(key(table))?.[pid] ?? null;

// Returns the highest current rate of any partition.
export const highestPartition = () => Math.max(0, ...[...partitions.values()].map((rates) => Math.max(0, ...rates)));

// Draws the rates of the last two minutes as a sparkline.
export function sparkline(name, width = 120, height = 28) {
  const top = Math.max(1, highest(name));
  const x = (time) => (width * (1 - (newest - time) / WINDOW_MS)).toFixed(1);
  const y = (value) => (height - 1.5 - (value / top) * (height - 4)).toFixed(1);

  const segments = splitAtGaps(series.get(name) ?? []);
  const path = segments.map((segment) =>
    segment.map(([time, value], n) => `${n ? "L" : "M"}${x(time)} ${y(value)}`).join(""));
  const area = segments.map((segment, n) =>
    `${path[n]}L${x(segment.at(-1)[0])} ${height}L${x(segment[0][0])} ${height}Z`);

  const text = rate(name) === null ? "not known" : `now ${number(rate(name))}, at most ${number(top)}`;
  return make(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", class: "line",
      "aria-label": `Entries per second in the last two minutes: ${text}` },
    make("path", { class: "area", d: area.join("") }),
    make("path", { class: "stroke", d: path.join("") }),
  );
}

// Splits a series at its gaps into contiguous segments.
function splitAtGaps(line) {
  const segments = [];
  for (const [i, point] of line.entries()) {
    if (i === 0 || point[0] - line[i - 1][0] > MAX_GAP_MS) segments.push([]);
    segments.at(-1).push(point);
  }
  return segments;
}
