// DOM and formatting helpers for the other modules.
//
// Text from the cluster enters the page only as a text node or an attribute created here, never as HTML.

const SVG = new Set(["svg", "path", "rect", "line", "circle"]);

// Creates an element. Children may be elements, strings or numbers; null children are skipped.
export function make(tag, attributes = {}, ...children) {
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value);
  }

  const present = children.flat(Infinity).filter((child) => child !== null && child !== undefined);
  element.append(...present.map((child) => (child instanceof Node ? child : String(child))));
  return element;
}

// Replaces the children of an element. Unchanged nodes are kept, which preserves focus and text selection.
export function show(element, ...children) {
  patchChildren(element, make("div", {}, ...children));
}

function patchChildren(old, fresh) {
  const before = [...old.childNodes];
  const after = [...fresh.childNodes];
  for (const [index, child] of after.entries()) {
    const existing = before[index];
    if (!existing) old.append(child);
    else if (existing.nodeName !== child.nodeName) existing.replaceWith(child);
    else if (child.nodeType === Node.TEXT_NODE) {
      if (existing.data !== child.data) existing.data = child.data;
    } else {
      copyAttributes(existing, child);
      patchChildren(existing, child);
    }
  }

  for (const rest of before.slice(after.length)) rest.remove();
}

function copyAttributes(old, fresh) {
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
}

const fullFormat = new Intl.NumberFormat("en");
const compactFormat = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

// Formats a number as 12,345, or as 1.2M from one million upwards.
export const number = (n) => (Math.abs(n) < 1e6 ? fullFormat : compactFormat).format(Math.round(n));

// Formats a count with its noun: 1 tablet, 3 tablets.
export const pluralize = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;

export function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let index = 0;
  for (; n >= 1024 && index < units.length - 1; index++) n /= 1024;
  return `${n >= 100 || index === 0 ? Math.round(n) : n.toFixed(1)} ${units[index]}`;
}

// Formats a duration in its largest units.
export function duration(seconds) {
  const s = Math.max(0, Math.round(seconds));
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

// Returns the display name of a table, qualified with its database if it has one.
export const qualifiedName = (db, name) => (db ? `${db}.${name}` : name);

// Returns a unique key for a table. The key is unambiguous because names cannot contain a slash.
export const key = ({ db, name }) => `${db}/${name}`;

// Returns the URL of a table's page.
export const tableUrl = ({ db, name }) => `#${encodeURIComponent(db)}/${encodeURIComponent(name)}`;

const SIGNS = { good: "✓", note: "i", warning: "!", bad: "✕" };

// Renders a state as text, preceded by a symbol so that it can be recognized without colour.
export const state = (level, text) =>
  make("span", { class: `state ${level}` }, make("span", { "aria-hidden": "true" }, SIGNS[level]), ` ${text}`);

// Creates an HTML table. Each column is a title and a CSS class, and the first cell of a row is its header.
export function grid(columns, rows) {
  const cell = (content, i) => make(i ? "td" : "th", { scope: i ? null : "row", class: columns[i][1] }, content);
  const head = columns.map(([name, kind]) => make("th", { scope: "col", class: kind }, name));
  const body = rows.map((row) => make("tr", {}, row.map(cell)));
  return make("table", {}, make("thead", {}, make("tr", {}, head)), make("tbody", {}, body));
}
