// The partition map has one square per partition, and describes the square under the pointer or the keyboard focus.
//
// There may be thousands of squares, so their elements are reused between responses and only changes are applied.

import { pluralize, key, make, qualifiedName, number, show } from "./elements.js";
import { STATES, SHADES, description, legend, reasons } from "./partitions.js";
import { highestPartition, partitionRate } from "./rates.js";
import { selectTables } from "./search.js";

const map = document.getElementById("map");
const tip = document.getElementById("tip");
const colours = document.getElementById("colours");
const groups = new Map(); // Maps a table key to the table's element and squares.
const squarePartitions = new Map(); // Maps a square to its table and partition, in display order.
let data = null;
let current = null; // The square whose tooltip is visible.
let nextSquareId = 0; // Counts the squares created, to give each a unique id.

export function drawMap(response) {
  data = response;
  const tables = selectTables(data.tables);
  const { partitions } = data;
  const total = partitions.reduce((sum, n) => sum + n, 0);
  const highest = colours.querySelector(":checked").value === "writes" ? highestPartition() : null;

  show(document.getElementById("legend"), legend(partitions, highest));
  show(document.getElementById("reasons"), reasons(tables.rows));
  const hidden = tables.omitted;
  show(document.getElementById("hint"),
    total ? "Point at a square to see its replicas, or move with the arrow keys." : "There are no tables yet.",
    hidden ? ` ${pluralize(hidden, "table")} more are not shown. None of them has worse trouble than these.` : "");

  map.className = total > 1500 ? "tiny" : total > 300 ? "small" : total > 60 ? "medium" : "large";
  squarePartitions.clear();
  const drawn = tables.rows.map((table) => drawTable(table, highest));
  if (drawn.length !== map.children.length || drawn.some((group, i) => group !== map.children[i])) {
    map.replaceChildren(...drawn);
  }

  const listed = new Set(tables.rows.map(key));
  for (const name of groups.keys()) if (!listed.has(name)) groups.delete(name);
  if (current) showTooltip(squarePartitions.has(current) ? current : null);
}

function drawTable(table, highest) {
  const name = qualifiedName(table.db, table.name);
  if (!groups.has(key(table))) {
    const heading = make("p", { "aria-hidden": "true" });
    const rest = make("small");
    const squares = make("div", { class: "squares" });
    const element = make("div", { role: "group", class: "group", "aria-label": name }, heading, squares, rest);
    groups.set(key(table), { element, heading, squares, rest });
  }

  const { element, heading, squares, rest } = groups.get(key(table));
  const { states } = table.map;
  const total = table.partitions.reduce((sum, n) => sum + n, 0);
  show(heading, make("span", { title: name }, name), make("small", {}, number(total)));
  show(rest, total > states.length ? `and ${number(total - states.length)} more` : "");

  // Existing squares are reused, and only those whose class has changed are updated.
  while (squares.children.length > states.length) squares.lastChild.remove();
  while (squares.children.length < states.length) {
    squares.append(make("i", { role: "option", id: `square-${nextSquareId++}` }));
  }
  for (const [pid, square] of [...squares.children].entries()) {
    squarePartitions.set(square, [table, pid]);
    const kind = `square ${squareClasses(table, pid, highest)}${square === current ? " current" : ""}`;
    if (square.getAttribute("class") === kind) continue;
    square.setAttribute("class", kind);
    square.setAttribute("aria-label", label(square));
  }
  return element;
}

// Returns the screen reader label for a square other than the current one.
function label(square) {
  const [table, pid] = squarePartitions.get(square);
  return `${qualifiedName(table.db, table.name)} ${pid}: ${STATES[table.map.states[pid]].legend}`;
}

// Returns a square's CSS classes. When colours show write rates, a partition that is not fully in sync keeps its
// symbol.
function squareClasses(table, pid, highest) {
  const state = table.map.states[pid];
  if (highest === null || state > "1") return `c${state}`;
  return `w${Math.ceil((partitionRate(table, pid) / (highest || 1)) * SHADES)} c${state}`;
}

// Shows the tooltip for a square's partition, or hides the tooltip if `square` is null.
function showTooltip(square) {
  current?.classList.remove("current");
  if (squarePartitions.has(current)) current.setAttribute("aria-label", label(current));
  current = square;
  tip.hidden = !square;
  if (!square) return map.removeAttribute("aria-activedescendant");

  const lines = description(...squarePartitions.get(square), data.tablets.rows);
  square.classList.add("current");
  square.setAttribute("aria-label", lines.join(" "));
  map.setAttribute("aria-activedescendant", square.id);
  show(tip, lines.map((line, n) => make(n ? "span" : "b", {}, line)));

  // The tooltip goes below the square, unless it fits only above.
  const box = tip.offsetParent.getBoundingClientRect();
  const anchor = square.getBoundingClientRect();
  const left = Math.min(anchor.left - box.left, box.width - tip.offsetWidth);
  const below = anchor.bottom + tip.offsetHeight + 12 < innerHeight || anchor.top < tip.offsetHeight + 12;
  tip.style.left = `${Math.max(0, left)}px`;
  tip.style.top = `${(below ? anchor.bottom + 6 : anchor.top - tip.offsetHeight - 6) - box.top}px`;
}

// Returns the square `offset` positions after the current one, clamped to the first and last square.
function squareAtOffset(offset) {
  const squares = [...squarePartitions.keys()];
  return squares[Math.min(squares.length - 1, Math.max(0, squares.indexOf(current) + offset))];
}

// Returns the nearest square in the row above (-1) or below (1).
function squareInAdjacentRow(direction) {
  const from = current.getBoundingClientRect();
  let best = current;
  let minDistance = Infinity;
  for (const square of squarePartitions.keys()) {
    const to = square.getBoundingClientRect();
    const rows = (to.top - from.top) * direction;
    const distance = rows * 1000 + Math.abs(to.left - from.left);
    if (rows > 1 && distance < minDistance) {
      best = square;
      minDistance = distance;
    }
  }
  return best;
}

const KEYS = {
  ArrowLeft: () => squareAtOffset(-1),
  ArrowRight: () => squareAtOffset(1),
  ArrowUp: () => squareInAdjacentRow(-1),
  ArrowDown: () => squareInAdjacentRow(1),
  Home: () => squareAtOffset(-Infinity),
  End: () => squareAtOffset(Infinity),
};

map.addEventListener("keydown", (event) => {
  if (event.key === "Escape") return showTooltip(null);
  if (!KEYS[event.key] || squarePartitions.size === 0) return;
  event.preventDefault();
  current ??= squareAtOffset(0);
  showTooltip(KEYS[event.key]());
  current.scrollIntoView({ block: "nearest" });
});
map.addEventListener("focus", () => {
  if (map.matches(":focus-visible") && squarePartitions.size > 0) showTooltip(current ?? squareAtOffset(0));
});
map.addEventListener("blur", () => showTooltip(null));
map.addEventListener("pointerover", (event) => {
  if (squarePartitions.has(event.target)) showTooltip(event.target);
});
map.addEventListener("pointerleave", () => showTooltip(null));
addEventListener("resize", () => showTooltip(null));
colours.addEventListener("change", () => drawMap(data));
