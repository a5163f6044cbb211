// The search field, and the order in which tables and tablets are listed: those with the worst problem come first.

import { qualifiedName } from "./elements.js";

export const searchField = document.getElementById("search");

// Returns the text in the search field.
export const query = () => searchField.value.trim();

// Returns whether the texts contain every word of the search.
export function matches(...texts) {
  const haystack = texts.join(" ").toLowerCase();
  return query().toLowerCase().split(/\s+/).every((word) => haystack.includes(word));
}

// Filters a list and sorts it by descending severity. Rows of equal severity keep their order.
function select({ rows, all }, texts, severity) {
  const matching = rows.filter((row) => matches(...texts(row))).sort((a, b) => severity(b) - severity(a));
  return { rows: matching, all, omitted: all - rows.length };
}

// Returns the tables that match the search. The severity is that of a table's worst partition.
export const selectTables = (tables) =>
  select(tables, ({ db, name }) => [qualifiedName(db, name)], ({ partitions }) => partitions.findLastIndex((n) => n > 0));

// Returns the tablets that match the search by address, zone or host.
export const selectTablets = (tablets) =>
  select(tablets, ({ endpoint, zone, host }) => [endpoint, zone, host],
    ({ healthy, unreachable, disk }) => (!healthy ? 2 : unreachable || disk?.low_on_space || disk?.slow ? 1 : 0));
