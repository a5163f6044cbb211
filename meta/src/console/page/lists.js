// Renders the summary metrics and the lists of tablets, nameservers, tables and operations.

import { bytes, duration, grid, key, make, number, pluralize, qualifiedName, show, state, tableUrl } from "./elements.js";
import { p99Latency } from "./findings.js";
import { highest, rate, sparkline } from "./rates.js";
import { query, selectTables, selectTablets } from "./search.js";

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
  kSplitPartitionOP: "Split a partition",
  kBackupOP: "Back up the cluster",
};

// The columns of each list, as a title and a CSS class. Columns of class `minor` are hidden on phones, and those of
// class `extra` in all narrow windows.
const WRITES = [["Entries/s", "number minor"], ["Last 2 min", "extra chart"]];
const COLUMNS = {
  tablets: [
    ["Address", "name"], ["State"], ["For", "number extra"], ["Leads", "number minor"], ["Follows", "number extra"],
    ["Disk", "number"], ["Put p99", "number"], ["Get p99", "number minor"], ["Version", "extra name"], ...WRITES,
  ],
  nameservers: [["Address", "name"], ["State"], ["Role"], ["Behind", "number"], ["Version", "minor name"]],
  tables: [
    ["Name", "name"], ["State"], ["Partitions", "number minor"], ["Replicas", "number extra"], ["Survives", "minor"],
    ["Rows", "number"], ["Disk", "number minor"], ["Memory", "number extra"], ...WRITES,
  ],
  running: [["Operation"], ["Runs for", "number"], ["Task", "reason"]],
  failed: [["Operation"], ["Ended", "number"], ["Reason", "reason"]],
};

// Renders a link to another nameserver's console. Behind a proxy, which has its own port or a path prefix, the
// browser may not reach that address, so it stays text. `own` is the endpoint that served this page.
export function consoleLink(endpoint, own) {
  const hasPrefix = new URL("..", import.meta.url).pathname !== "/";
  const isDirect = !hasPrefix && own.endsWith(`:${location.port}`);
  return isDirect ? make("a", { href: `${location.protocol}//${endpoint}/console` }, endpoint) : endpoint;
}

const small = (...text) => make("small", {}, ...text);

// Describes the largest failure that is survived. `server` is "tablet" or "nameserver".
export const survival = (domain, server) =>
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
  list("tablets", "Tablets", selectTablets(data.tablets), tablet,
    query() ? "No tablet matches the search." : "No tablet has registered yet.");
  list("nameservers", "Nameservers", { rows: nameservers, all: nameservers.length },
    (row) => nameserver(row, data.endpoint), "This nameserver knows no group yet.",
    data.quorum_survives ? `The quorum survives ${survival(data.quorum_survives, "nameserver")}.` : null);
  list("tables", "Tables", selectTables(data.tables), table,
    query() ? "No table matches the search." : "There are no tables yet.", unlistedTableLink(data.tables));
  list("running", "Running operations", running, (op) => operation(op, op.task, ""), "Nothing runs.");
  list("failed", "Failed operations", failed, (op) => operation(op, op.why || op.task, " ago"), "None has failed.");
}

// Returns a link to the table that the search names, if the response may have omitted that table.
function unlistedTableLink({ rows, all }) {
  if (!query() || rows.length === all) return null;
  const dot = query().indexOf(".");
  const named = { db: query().slice(0, Math.max(0, dot)), name: query().slice(dot + 1) };
  return ["The search covers only the listed tables. ", make("a", { href: tableUrl(named) }, `Open ${query()}`)];
}

// Returns the number of zones, and a note that names those with an offline tablet.
function zones(tablets) {
  const zonesOf = (rows) => [...new Set(rows.map(({ zone }) => zone).filter(Boolean))];
  const names = zonesOf(tablets);
  const impaired = zonesOf(tablets.filter(({ healthy }) => !healthy));
  if (names.length === 0) return ["–", "none is set"];
  return [number(names.length), impaired.length ? `tablets offline in ${impaired.join(", ")}` : "all tablets online"];
}

// Returns the name, the value and the note of a standby's lag.
function standbyLag({ alias, is_self: isSelf, lag_ms: lagMs, lag_bytes: lagBytes, lag_bytes_known: isKnown = true }) {
  const name = isSelf ? "Lag of this standby" : `Lag of ${alias}`;
  const backlog = isKnown ? bytes(lagBytes) : "unknown amount";
  if (lagMs === null) return [name, "–", `copying; ${backlog} left`];
  return [name, lagMs < 1000 ? `${lagMs} ms` : duration(Math.round(lagMs / 1000)), `${backlog} to send`];
}

// Splits an event such as "drill kill-all passed" into the outcome, and a note with the scenario and the age.
function drillResult({ text, age_s: age }) {
  const [, scenario, ...outcome] = text.split(" ");
  return [outcome.join(" "), `${scenario}, ${duration(age)} ago`];
}

function drawMetrics({ tablets, tables, nameservers, partitions, backup_s: backup, drill, standbys }) {
  const reported = tables.rows.filter((row) => row.rows !== null);
  const sum = (field) => reported.reduce((total, row) => total + row[field], 0);
  const partitionCount = partitions.reduce((total, n) => total + n, 0);
  const online = tablets.all - tablets.rows.filter((row) => !row.healthy).length;
  const reachable = nameservers.some((row) => row.answers) ? nameservers.filter((row) => row.answers).length : null;
  const peak = highest("all");
  const served = partitions[0] + partitions[1];

  const metric = (name, value, note, ...more) =>
    make("div", { class: more.length ? "figure writes" : "figure" },
      make("h2", {}, name), make("p", {}, value), small(note), ...more);
  show(document.getElementById("figures"),
    metric("Entries written", [writes("all")[0], small(" per second")],
      peak === null ? "" : `at most ${number(peak)} in the last 2 minutes`, sparkline("all", 400, 56)),
    metric("Partitions served", number(served), `of ${number(partitionCount)}, in ${pluralize(tables.all, "table")}`),
    reported.length || !tables.all
      ? metric("Rows", number(sum("rows")), `${bytes(sum("disk"))} on disk`) : metric("Rows", "–", "not known"),
    metric("Tablets online", number(online), `of ${number(tablets.all)}`),
    metric("Nameservers", reachable === null ? "–" : number(reachable), `of ${nameservers.length} answer`),
    reachable === null ? metric("Zones", "–", "not known") : metric("Zones", ...zones(tablets.rows)),
    backup === null ? metric("Last backup", "–", "none yet") : metric("Last backup", duration(backup), "ago"),
    drill ? metric("Last drill", ...drillResult(drill)) : null,
    ...standbys.map((row) => metric(...standbyLag(row))));
}

// Renders a list with a heading. `cells` returns the strings and elements of one row. `note` follows the list.
function list(id, title, { rows, all, omitted = all - rows.length }, cells, empty, note = null) {
  show(document.getElementById(id),
    make("h2", {}, title, small(` ${number(all)}`)),
    rows.length ? grid(COLUMNS[id], rows.map(cells)) : make("p", { class: "empty" }, empty),
    omitted ? make("p", { class: "empty" }, `and ${number(omitted)} more`) : null,
    note ? make("p", { class: "empty" }, note) : null);
}

function tablet(row) {
  const { endpoint, healthy, unreachable, leaving, age_ms: age, leads, follows, disk, version } = row;
  const warning = unreachable ? "cannot be reached" : disk?.low_on_space ? "low on space" : disk?.slow ? "slow disk" : null;
  const status = !healthy ? state("bad", "offline") : warning ? state("warning", warning) : state("good", "online");
  return [
    [endpoint, failureDomains(row)], [status, leaving ? small(" gets no new replicas") : null],
    duration(age / 1000), number(leads), healthy ? number(follows) : `${number(follows)} missing`,
    disk ? diskUse(disk) : "–", p99Latency(endpoint, "write"), p99Latency(endpoint, "get"), version || "–",
    ...writes(endpoint),
  ];
}

const diskUse = ({ total_bytes: total, free_bytes: free }) =>
  [`${number(100 * (1 - free / total))}% used`, make("small", { class: "of" }, `${bytes(free)} free`)];

function nameserver(row, currentEndpoint) {
  const { endpoint, answers, leads, votes, behind, version } = row;
  const address =
    endpoint === currentEndpoint ? [endpoint, small(" this one")] : consoleLink(endpoint, currentEndpoint);
  return [
    [address, failureDomains(row)],
    answers === null ? "not known" : answers ? state("good", "answers") : state("bad", "does not answer"),
    leads ? "★ leads" : votes ? "votes" : "does not vote",
    behind === null ? "–" : behind === 1 ? "1 entry" : `${number(behind)} entries`,
    version || "–",
  ];
}

// Renders the state of a table's worst partitions.
export function tableState({ partitions: [, degraded, starting, leaderless] }) {
  if (leaderless) return state("bad", `${number(leaderless)} without a leader`);
  if (starting) return state("warning", `${number(starting)} not served yet`);
  if (degraded) return state("warning", `${number(degraded)} not fully in sync`);
  return state("good", "in sync");
}

function table(row) {
  const sizes = row.rows === null ? ["–", "–", "–"] : [number(row.rows), bytes(row.disk), bytes(row.memory)];
  return [
    make("a", { href: tableUrl(row) }, qualifiedName(row.db, row.name)), tableState(row),
    number(row.partitions.reduce((sum, n) => sum + n, 0)), number(row.replicas), survival(row.survives, "tablet"),
    ...sizes, ...writes(key(row)),
  ];
}

function operation(op, text, ago) {
  const partition = op.table && `${qualifiedName(op.db, op.table)} ${op.pid ?? ""}`;
  const details = [partition, op.tablets.join(" → "), `number ${op.id}`].filter(Boolean).join(" · ");
  return [
    [OPERATION_LABELS[op.kind] ?? op.kind, make("small", { class: "of" }, details)],
    op.age_s === null ? "waits" : `${duration(op.age_s)}${ago}`, text,
  ];
}
