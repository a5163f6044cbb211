// Renders the schema and the newest rows of a table, and a chart of one column.
//
// Everything is read through the HTTP API with the viewer's credentials, so the viewer's role decides what is displayed.

import { chart } from "./chart.js";
import { grid, make, number, pluralize, show } from "./elements.js";

const API_ROOT = new URL("..", import.meta.url);
const REQUEST_TIMEOUT_MS = 15_000;
const MAX_FETCHED_ROWS = 500;
const MAX_LISTED_ROWS = 20;
const MAX_CELL_CHARACTERS = 120;
const NUMERIC_TYPES = new Set(["smallint", "int", "bigint", "float", "double"]);
const PLAIN_COLUMNS = [{ name: "key", type: "string" }, { name: "value", type: "string" }];

const schemaSection = document.getElementById("schema");
const rowList = document.getElementById("row-list");
const chartArea = document.getElementById("chart");
const keyField = document.getElementById("row-key");
const columnField = document.getElementById("chart-column");
const controls = document.getElementById("row-controls");
let table = null; // The API path, the columns and the first index of the open table.
let series = null; // The key that the chart shows, and its rows.
let schemaFailed = false;
let generation = 0; // Increases with each load, so that the response to an earlier one is ignored.

async function get(path, parameters = {}) {
  const url = new URL(path, API_ROOT);
  // The slash distinguishes a parameter from a column of the same name.
  url.search = new URLSearchParams(Object.entries(parameters).map(([name, value]) => [`/${name}`, value]));

  const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (response.status === 401) throw new Error("you are not signed in");
  if (response.status === 403) throw new Error("your role may not read this table");
  const body = await response.json();
  if (body.code !== 0) throw new Error(body.msg);
  return body;
}

const message = (text) => make("p", { class: "empty" }, text);

export const hasSchemaFailed = () => schemaFailed;

// Removes the schema and the rows from the page, and ignores pending responses.
export function closeTable() {
  generation++;
  table = null;
  series = null;
  schemaFailed = false;

  keyField.value = "";
  controls.hidden = true;
  for (const element of [schemaSection, rowList, chartArea]) show(element);
}

// Loads the schema and the rows of a table. During a retry, the last error stays visible.
export async function openTable({ db, name }, isRetry) {
  if (!isRetry) {
    closeTable();
    show(schemaSection, make("h2", {}, "Schema"), message("Loading …"));
  }

  schemaFailed = false;
  const current = ++generation;
  const path = `${db ? `dbs/${encodeURIComponent(db)}/` : ""}tables/${encodeURIComponent(name)}`;
  try {
    const { table: definition } = await get(path);
    if (current !== generation) return;
    table = { path, ...describe(definition) };
    drawSchema(definition);
  } catch (error) {
    if (current !== generation) return;
    schemaFailed = true;
    show(schemaSection, make("h2", {}, "Schema"), message(`The schema cannot be displayed: ${error.message}.`));
    return show(rowList, message("Rows cannot be displayed without the schema."));
  }

  // The chart offers the numeric columns that are neither the time nor part of the key.
  const numeric = table.columns.filter(({ name, type }) => NUMERIC_TYPES.has(type) && name !== table.time.name);
  const choices = table.isPlain ? [PLAIN_COLUMNS[1]] : numeric.filter(({ name }) => !table.keys.includes(name));
  columnField.replaceChildren(...choices.map(({ name }) => make("option", { value: name }, name)));
  columnField.parentElement.hidden = choices.length === 0;
  controls.hidden = false;
  await loadRows();
}

// Returns the columns that rows have, the key columns of the first index, and its time column.
function describe({ column_desc: original, added_column_desc: added, column_key: [index] }) {
  const declared = [...original, ...added].map(({ name, data_type: type, not_null: required }) =>
    ({ name, required, type: type === "kVarchar" ? "string" : type.slice(1).toLowerCase() }));
  const isPlain = declared.length === 0;
  const columns = isPlain ? [...PLAIN_COLUMNS] : declared;
  if (!index?.ts_name && columns.every(({ name }) => name !== "time")) columns.push({ name: "time", type: "timestamp" });
  const time = columns.find(({ name }) => name === (index?.ts_name ?? "time"));
  return { isPlain, columns, time, keys: isPlain ? ["key"] : index.col_name };
}

function drawSchema({ column_key: indexes }) {
  const column = ({ name, type, required }) => [name, required ? `${type}, not null` : type];
  const index = ({ index_name: name, col_name: keys, ts_name: time, ttl }) =>
    [name, keys.join(", ") || "key", time ?? "time", retention(ttl)];
  show(schemaSection, make("h2", {}, "Schema"),
    grid([["Column", "name"], ["Type"]], table.columns.map(column)),
    grid([["Index", "name"], ["Key", "name"], ["Time", "name"], ["Keeps"]], indexes.map(index)));
}

function retention({ ttl_type: kind, abs_ttl: minutes, lat_ttl: count }) {
  const limits = [minutes ? pluralize(minutes, "minute") : null, count ? `${pluralize(count, "row")} per key` : null];
  if (kind === "absandlat") return limits.includes(null) ? "all rows" : `at least ${limits.join(" and ")}`;
  const applied = kind === "absolute" ? [limits[0]] : kind === "latest" ? [limits[1]] : limits;
  return applied.some(Boolean) ? `at most ${applied.filter(Boolean).join(" and ")}` : "all rows";
}

// Loads the rows of the chosen key. Without one, it loads the newest row of each key, and charts the newest key.
async function loadRows() {
  const current = ++generation;
  const chosen = keyField.value;
  const read = (parameters) => get(`${table.path}/rows`, { ...parameters, limit: MAX_FETCHED_ROWS, numbers: "text" });

  try {
    const { rows, next } = await read(chosen ? { key: chosen } : { newest: true });
    if (current !== generation) return;
    rows.sort((a, b) => timeOf(b) - timeOf(a));
    drawRows(rows, chosen ? "The newest rows of this key."
      : next ? `The newest row of each key, among the first ${number(rows.length)} keys. Enter a key to see another.`
      : "The newest row of each key. Select a key to see its rows.");

    const key = chosen || (rows.length ? keyOf(rows[0]) : "");
    const charted = chosen || !key ? rows : (await read({ key })).rows;
    if (current !== generation) return;
    series = { key, rows: charted };
  } catch (error) {
    if (current !== generation) return;
    series = null;
    show(rowList, message(`The rows cannot be displayed: ${error.message}.`));
  }
  drawChart();
}

const timeOf = (row) => Number(row[table.time.name]);

// Returns a row's key as the parameter `key` expects it. A key with bytes that are not text has no such form.
function keyOf(row) {
  const values = table.keys.map((name) => row[name]);
  if (values.some((value) => value?.base64)) return "";
  const escape = (value) => (value === null ? "-" : String(value).replace(/[\\|]|^-$/g, "\\$&"));
  return table.isPlain ? values[0] : values.map(escape).join("|");
}

function format(value, { type }) {
  if (value === null || value === undefined) return "null";
  const date = new Date(type === "timestamp" ? Number(value) : NaN);
  if (!Number.isNaN(date.getTime())) return date.toISOString().replace("T", " ");
  const text = value.base64 ? `base64:${value.base64}` : String(value);
  return text.length > MAX_CELL_CHARACTERS ? `${text.slice(0, MAX_CELL_CHARACTERS)}…` : text;
}

function drawRows(rows, note) {
  if (rows.length === 0) return show(rowList, message(keyField.value ? "This key has no rows." : "The table has no rows."));

  const cell = (row, column) => {
    const text = format(row[column.name], column);
    const isLink = table.keys.includes(column.name) && keyOf(row);
    return isLink ? make("button", { type: "button", class: "link", "data-key": keyOf(row) }, text) : text;
  };

  const header = table.columns.map(({ name, type }) => [name, NUMERIC_TYPES.has(type) ? "number" : "cell"]);
  const cells = rows.slice(0, MAX_LISTED_ROWS).map((row) => table.columns.map((column) => cell(row, column)));
  show(rowList, make("div", { class: "scrolls", tabindex: 0 }, grid(header, cells)), message(note));
}

function drawChart() {
  const name = columnField.value;
  if (!series?.key || !series.rows.length || !name) return show(chartArea);
  const point = (row) => [timeOf(row), row[name] === null || row[name] === "" ? NaN : Number(row[name])];
  const points = series.rows.map(point).filter((pair) => pair.every(Number.isFinite)).sort(([a], [b]) => a - b);
  show(chartArea,
    make("h3", {}, `${name} of ${format(series.key, {})}`,
      make("small", {}, ` newest ${pluralize(points.length, "value")}`)),
    chart(name, points, (time) => format(time, table.time)));
}

controls.addEventListener("submit", (event) => {
  event.preventDefault();
  loadRows();
});
columnField.addEventListener("change", drawChart);
rowList.addEventListener("click", ({ target }) => {
  if (!target.dataset.key) return;
  keyField.value = target.dataset.key;
  loadRows();
});
