// Text about partitions: the map's legend, the description of one partition, and the reasons for problems.

import { key, make, qualifiedName, number } from "./elements.js";
import { partitionRate } from "./rates.js";

// The partition states, indexed by the digits in `map.states`.
export const STATES = [
  { legend: "all replicas in sync", text: "Served, and all replicas are in sync." },
  { legend: "a replica is missing or not in sync", text: "Served, but not all replicas are in sync." },
  { legend: "leader does not serve yet", text: "Its leader does not serve yet." },
  { legend: "no leader", text: "No leader: it cannot be read or written." },
];
export const SHADES = 5; // The number of colour shades for partitions that receive writes.
const MAX_LISTED_REASONS = 8;

// Returns the legend, with the meaning and count of each kind of square. If the colours show write rates, `highest` is
// the highest rate of any partition in entries per second; otherwise it is null.
export function legend(counts, highest) {
  const item = (kind, count, text) =>
    make("li", { class: count === 0 ? "none" : null },
      make("i", { class: `square ${kind}`, "aria-hidden": "true" }),
      count === null ? null : make("b", {}, number(count)), ` ${text}`);
  const stateItems = STATES.map(({ legend: text }, n) =>
    item(highest !== null && n === 1 ? "w0 c1" : `c${n}`, counts[n], text));
  if (highest === null) return stateItems;

  const peakLabel = `${number(highest)} entries per second`;
  return [item("w0", null, "no writes"), item(`w${SHADES}`, null, peakLabel), ...stateItems.slice(1)];
}

// Returns a line of text for each replica of a partition.
export function replicaLines({ map: { states, replicas } }, pid, tablets) {
  return replicas[pid].map((replica, n) => {
    const tablet = tablets[replica < 0 ? -1 - replica : replica];
    const leads = n === 0 && states[pid] !== "3";
    const status = leads ? "leads" : replica >= 0 ? "in sync" : tablet && !tablet.healthy ? "offline" : "not in sync";
    const zone = tablet?.zone ? ` (${tablet.zone})` : "";
    return `${leads ? "★" : replica < 0 ? "✕" : "✓"} ${tablet?.endpoint ?? "another tablet"}${zone} ${status}`;
  });
}

// Returns lines of text that describe a partition and its replicas.
export function description(table, pid, tablets) {
  const { states, offsets, reasons: tableReasons } = table.map;
  const lines = replicaLines(table, pid, tablets);
  const partitionReasons = tableReasons.filter(([reasonPid]) => reasonPid === pid).map(([, text]) => text);
  const rate = partitionRate(table, pid);
  const now = rate === null ? "" : `, ${number(rate)} per second now`;
  const entries = offsets[pid] === null ? [] : [`${number(offsets[pid])} entries written${now}`];
  const name = `${qualifiedName(table.db, table.name)}, partition ${pid}`;
  return [name, STATES[states[pid]].text, ...partitionReasons, ...lines, ...entries];
}

// Lists the reasons why partitions are unhealthy. Identical reasons within a table share one line.
export function reasons(tables) {
  const lines = new Map();
  for (const table of tables) {
    for (const [pid, reason] of table.map.reasons) {
      const line = `${key(table)} ${reason}`;
      if (!lines.has(line)) lines.set(line, { name: qualifiedName(table.db, table.name), reason, pids: [] });
      lines.get(line).pids.push(pid);
    }
  }

  const items = [...lines.values()].slice(0, MAX_LISTED_REASONS).map(({ name, reason, pids }) => {
    const list = pids.slice(0, 6).join(", ") + (pids.length > 6 ? ", …" : "");
    return make("li", {}, make("b", {}, name), ` ${pids.length === 1 ? "partition" : "partitions"} ${list}: ${reason}`);
  });
  const omitted = lines.size - MAX_LISTED_REASONS;
  return omitted > 0 ? [...items, make("li", {}, `and ${omitted} more reasons`)] : items;
}
