// The page of one table, at `#DATABASE/TABLE`. Its state follows the cluster's data; its rows are loaded on request.

import { bytes, grid, key, make, number, pluralize, qualifiedName, show, state } from "./elements.js";
import { survival, tableState } from "./lists.js";
import { STATES, replicaLines } from "./partitions.js";
import { partitionRate } from "./rates.js";
import { closeTable, hasSchemaFailed, openTable } from "./table_rows.js";

const MAX_LISTED_PARTITIONS = 100;
const COLUMNS = [
  ["Partition"], ["State", "name"], ["Replicas", "name"], ["Entries", "number minor"], ["Entries/s", "number minor"],
];
const LEVELS = ["good", "warning", "warning", "bad"];

let opened = null; // The key and the ID of the table whose rows are loaded.

// Returns the table that the URL names, or null for the overview.
export function selectedTable() {
  const parts = location.hash.slice(1).split("/");
  try {
    return parts.length === 2 ? { db: decodeURIComponent(parts[0]), name: decodeURIComponent(parts[1]) } : null;
  } catch {
    return null;
  }
}

// Renders the page of `selected`, or closes the page if it is null.
export function drawTablePage(selected, data) {
  const table = selected && data.tables.rows.find((row) => key(row) === key(selected));
  const previous = opened;
  // The ID changes when the table is dropped or created again.
  opened = selected && JSON.stringify([key(selected), table?.tid]);
  if (!selected) return closeTable();
  if (opened !== previous || hasSchemaFailed()) openTable(selected, opened === previous);

  show(document.getElementById("table-summary"),
    make("a", { href: "#" }, "← Overview"), make("h2", { class: "name" }, qualifiedName(selected.db, selected.name)),
    table ? make("p", {}, tableState(table), ` · ${summary(table)}`) : null);
  show(document.getElementById("table-partitions"), make("h2", {}, "Partitions"),
    table ? partitions(table, data.tablets.rows)
      : make("p", { class: "empty" }, "The console has no state for this table. Try stela table show."));
}

function summary({ rows, disk, replicas, survives }) {
  const size = rows === null ? [] : [`${number(rows)} rows`, `${bytes(disk)} on disk`];
  return [...size, pluralize(replicas, "replica"), `survives: ${survival(survives, "tablet")}`].join(" · ");
}

function partitions(table, tablets) {
  const { states, offsets, reasons } = table.map;
  const pids = [...states].map((_, pid) => pid).sort((a, b) => states[b] - states[a]).slice(0, MAX_LISTED_PARTITIONS);
  const optional = (value) => (value === null ? "–" : number(value));
  const row = (pid) => [
    pid,
    [state(LEVELS[states[pid]], STATES[states[pid]].legend),
      reasons.filter(([of]) => of === pid).map(([, text]) => make("small", { class: "of" }, text))],
    replicaLines(table, pid, tablets).map((line) => make("span", { class: "of" }, line)),
    optional(offsets[pid]), optional(partitionRate(table, pid)),
  ];

  const omitted = table.partitions.reduce((sum, n) => sum + n, 0) - pids.length;
  return [grid(COLUMNS, pids.map(row)), omitted ? make("p", { class: "empty" }, `and ${number(omitted)} more`) : null];
}
