// Renders the summary metrics and the lists of tablets, nameservers, tables and operations.

import { bytes, pluralize, duration, key, make, qualifiedName, number, show } from "./elements.js";
import { highest, rate, sparkline } from "./rates.js";

// Descriptions of the operations, keyed by their names in `showopstatus`.
const OPERATION_LABELS = {
  kChangeLeaderOP: "Change the leader",
  kOfflineReplicaOP: "Take a replica out",
  kReAddReplicaOP: "Bring a replica back in sync",
  kRecoverTableOP: "Recover a replica",
  kMakeSnapshotOP: "Make a snapshot",
  kAddReplicaOP: "Add a replica",
  kDelReplicaOP: "Delete a replica",
  kMigrateOP: "Move a replica",
  kReLoadTableOP: "Let the only replica lead again",
  kUpdatePartitionStatusOP: "Hold the only replica back",
  kAddIndexOP: "Fill a new index",
  kBackupOP: "Back up the cluster",
};

// The columns of each list, as a title and a CSS class. Columns of class `minor` are hidden on phones.
const WRITES = [["Entries/s", "number"], ["Last 2 min", "minor chart"]];
const COLUMNS = {
  tablets: [
    ["Address"], ["State"], ["For", "number minor"], ["Leads", "number"], ["Follows", "number minor"],
    ["Version", "minor"], ...WRITES,
  ],
  nameservers: [["Address"], ["State"], ["Role"], ["Behind", "number"], ["Version", "minor"]],
  tables: [
    ["Name", "name"], ["Partitions", "number minor"], ["Replicas", "number minor"], ["State"],
    ["Survives", "minor"], ["Rows", "number"], ["Memory", "number minor"], ...WRITES,
  ],
  running: [["Operation"], ["Runs for", "number"], ["Task", "reason"]],
  failed: [["Operation"], ["Ended", "number"], ["Reason", "reason"]],
};
const SIGNS = { good: "✓", warning: "!", bad: "✕" };

// Returns the console URL of another nameserver.
export const consoleAt = (endpoint) => `${location.protocol}//${endpoint}/console`;

const small = (...text) => make("small", {}, ...text);

// Renders a state as text, preceded by a symbol so that it can be recognized without colour.
const state = (level, text) =>
  make("span", { class: `state ${level}` }, make("span", { "aria-hidden": "true" }, SIGNS[level]), ` ${text}`);

// Describes the largest failure that is survived. `server` is "tablet" or "nameserver".
const survival = (domain, server) =>
  !domain ? "not known" : domain === "nothing" ? "nothing" : `the loss of any ${domain === "server" ? server : domain}`;

// Renders the zone and the host of a server, as a line below its address.
function failureDomains({ zone, host }) {
  const names = [zone && `zone ${zone}`, host && `host ${host}`].filter(Boolean);
  return names.length ? make("small", { class: "of" }, names.join(" · ")) : null;
}

// Returns the current write rate and the sparkline of a series.
const writes = (name) => [rate(name) === null ? "–" : number(rate(name)), sparkline(name)];

export function drawLists(data) {
  const { nameservers, running, failed } = data;
  drawMetrics(data);
  list("tablets", "Tablets", data.tablets, tablet, "No tablet has registered yet.");
  list("nameservers", "Nameservers", { rows: nameservers, all: nameservers.length },
    (row) => nameserver(row, data.endpoint), "This nameserver knows no group yet.",
    data.quorum_survives ? `The quorum survives ${survival(data.quorum_survives, "nameserver")}.` : null);
  list("tables", "Tables", data.tables, table, "There are no tables yet.");
  list("running", "Running operations", running, (op) => operation(op, op.task, ""), "Nothing runs.");
  list("failed", "Failed operations", failed, (op) => operation(op, op.why || op.task, " ago"), "None has failed.");
}

function drawMetrics({ tablets, tables, nameservers, partitions, backup_s: backup }) {
  const known = tables.rows.filter((row) => row.rows !== null);
  const sum = (field) => known.reduce((all, row) => all + row[field], 0);
  const all = partitions.reduce((total, n) => total + n, 0);
  const online = tablets.all - tablets.rows.filter((row) => !row.healthy).length;
  const reachable = nameservers.some((row) => row.answers) ? nameservers.filter((row) => row.answers).length : null;
  const metric = (name, value, note, ...more) =>
    make("div", { class: more.length ? "figure writes" : "figure" },
      make("h2", {}, name), make("p", {}, value), small(note), ...more);
  const [peak, served] = [highest("all"), partitions[0] + partitions[1]];
  show(document.getElementById("figures"),
    metric("Entries written", [writes("all")[0], small(" per second")],
      peak === null ? "" : `at most ${number(peak)} in the last 2 minutes`, sparkline("all", 400, 56)),
    metric("Partitions served", number(served), `of ${number(all)}, in ${pluralize(tables.all, "table")}`),
    known.length || !tables.all
      ? metric("Rows", number(sum("rows")), `index of ${bytes(sum("memory"))}`) : metric("Rows", "–", "not known"),
    metric("Tablets online", number(online), `of ${number(tablets.all)}`),
    metric("Nameservers", reachable === null ? "–" : number(reachable), `of ${nameservers.length} answer`),
    backup === null ? null : metric("Last backup", duration(backup), "ago"));
}

// Renders a list with a heading. `cells` returns the strings and elements of one row. `note` follows the list.
function list(id, title, { rows, all }, cells, empty, note = null) {
  const columns = COLUMNS[id];
  const cell = (content, at) =>
    make(at ? "td" : "th", { scope: at ? null : "row", class: columns[at][1] }, content);
  const head = columns.map(([name, kind]) => make("th", { scope: "col", class: kind }, name));
  const body = rows.map((row) => make("tr", {}, cells(row).map(cell)));
  const more = rows.length ? all - rows.length : 0;
  show(document.getElementById(id),
    make("h2", {}, title, small(` ${number(all)}`)),
    rows.length
      ? make("table", {}, make("thead", {}, make("tr", {}, head)), make("tbody", {}, body))
      : make("p", { class: "empty" }, empty),
    more ? make("p", { class: "empty" }, `and ${number(more)} more`) : null,
    note ? make("p", { class: "empty" }, note) : null);
}

function tablet(row) {
  const { endpoint, healthy, unreachable, leaving, age_ms: age, leads, follows, version } = row;
  const status = !healthy ? state("bad", "offline")
    : unreachable ? state("warning", "cannot be reached") : state("good", "online");
  return [
    [endpoint, failureDomains(row)], [status, leaving ? small(" gets no new replicas") : null],
    duration(age / 1000), number(leads),
    healthy ? number(follows) : `${number(follows)} missing`, version || "–", ...writes(endpoint),
  ];
}

function nameserver(row, currentEndpoint) {
  const { endpoint, answers, leads, votes, behind, version } = row;
  const address =
    endpoint === currentEndpoint ? [endpoint, small(" this one")] : make("a", { href: consoleAt(endpoint) }, endpoint);
  return [
    [address, failureDomains(row)],
    answers === null ? "not known" : answers ? state("good", "answers") : state("bad", "does not answer"),
    leads ? "★ leads" : votes ? "votes" : "does not vote",
    behind === null ? "–" : behind === 1 ? "1 entry" : `${number(behind)} entries`,
    version || "–",
  ];
}

function table(row) {
  const [inSync, degraded, starting, leaderless] = row.partitions;
  const status = leaderless ? state("bad", `${number(leaderless)} without a leader`)
    : starting ? state("warning", `${number(starting)} not served yet`)
    : degraded ? state("warning", `${number(degraded)} not fully in sync`) : state("good", "in sync");
  return [
    qualifiedName(row.db, row.name), number(inSync + degraded + starting + leaderless), number(row.replicas), status,
    survival(row.survives, "tablet"),
    row.rows === null ? "–" : number(row.rows), row.memory === null ? "–" : bytes(row.memory), ...writes(key(row)),
  ];
}

function operation(op, text, ago) {
  const partition = op.table && `${qualifiedName(op.db, op.table)} ${op.pid ?? ""}`;
  const of = [partition, op.tablets.join(" → "), `number ${op.id}`].filter(Boolean).join(" · ");
  return [
    [OPERATION_LABELS[op.kind] ?? op.kind, make("small", { class: "of" }, of)],
    op.age_s === null ? "waits" : `${duration(op.age_s)}${ago}`, text,
  ];
}
