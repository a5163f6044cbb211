//! The calls that OpenMLDB's operations tool makes for each of its operations.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::WAIT_TIMEOUT;
use crate::cluster::{Cluster, stela};
use crate::workload::DB;

/// OpenMLDB's internal databases, which the tool adds to those that `showdb` lists.
const INTERNAL_DATABASES: [&str; 3] = ["__INTERNAL_DB", "__PRE_AGG_DB", "INFORMATION_SCHEMA"];

/// A row of `showtable`, parsed by column position.
#[derive(Clone, Debug)]
struct Row {
    tid: String,
    pid: String,
    endpoint: String,
    leader: bool,
    alive: bool,
    offset: u64,
}

/// A leadership that `pre-upgrade` moved.
pub(super) struct MovedLeader {
    db: String,
    name: String,
    pid: String,
    /// The endpoint of the temporary replica, if one was added.
    extra: Option<String>,
}

pub(super) struct Tool {
    zk: String,
    leader: String,
    pub(super) commands: std::cell::Cell<usize>,
    pub(super) posts: std::cell::Cell<usize>,
}

impl Tool {
    pub(super) fn connect(cluster: &Cluster) -> Result<Self> {
        let mut this = Self {
            zk: cluster.nameservers().to_owned(),
            leader: String::new(),
            commands: Default::default(),
            posts: Default::default(),
        };

        let nameservers = parse_table(&this.ns_via_zk("--cmd=showns")?);
        let leader = nameservers.iter().find(|row| row.get(2).is_some_and(|role| role == "leader"));
        let leader = leader.context("connect OpenMLDB failed, get ns failed")?;
        ensure!(leader[1] == "-", "a real endpoint that was never set: {leader:?}");
        this.leader = leader[0].clone();
        ensure!(parse_table(&this.ns_via_zk("--cmd=showtablet")?).iter().all(|row| row[1] == "-"));
        Ok(this)
    }

    /// Runs the binary and returns its output. Fails where the tool would see a failure.
    fn execute(&self, args: &[String]) -> Result<String> {
        self.commands.set(self.commands.get() + 1);
        let output = stela()?.args(args).stdin(Stdio::null()).output()?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(!text.contains("error msg"), "{args:?}: {text}");
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(text)
    }

    fn run_via_zk(&self, role: &str, cmd: &str) -> Result<String> {
        self.execute(&[
            format!("--zk_cluster={}", self.zk),
            "--zk_root_path=/openmldb".into(),
            format!("--role={role}"),
            "--interactive=false".into(),
            cmd.into(),
        ])
    }

    fn ns_via_zk(&self, cmd: &str) -> Result<String> {
        self.run_via_zk("ns_client", cmd)
    }

    pub(super) fn ns(&self, cmd: &str, db: Option<&str>) -> Result<String> {
        let mut args = vec![
            format!("--endpoint={}", self.leader),
            "--role=ns_client".into(),
            "--interactive=false".into(),
            format!("--cmd={cmd}"),
        ];
        args.extend(db.map(|db| format!("--database={db}")));
        self.execute(&args)
    }

    fn databases(&self) -> Result<Vec<String>> {
        let rows = parse_table(&self.ns("showdb", None)?);
        Ok(rows.into_iter().filter(|row| row.len() >= 2).map(|row| row[1].clone()).collect())
    }

    /// Returns all databases, starting with the internal ones, which `showdb` never lists.
    fn all_databases(&self) -> Result<Vec<String>> {
        let internal = INTERNAL_DATABASES.iter().map(|db| (*db).to_owned());
        Ok(internal.chain(self.databases()?).collect())
    }

    /// Returns the rows of `showtable`, grouped by table name.
    fn tables(&self, db: &str, name: &str) -> Result<BTreeMap<String, Vec<Row>>> {
        let mut tables: BTreeMap<String, Vec<Row>> = BTreeMap::new();
        for row in parse_table(&self.ns(&format!("showtable {name}"), Some(db))?) {
            if row.len() < 4 {
                continue;
            }
            let offset = if row[6] == "-" { 0 } else { row[6].parse().context("an offset")? };
            tables.entry(row[0].clone()).or_default().push(Row {
                tid: row[1].clone(),
                pid: row[2].clone(),
                endpoint: row[3].clone(),
                leader: row[4] == "leader",
                alive: row[5] == "yes",
                offset,
            });
        }
        Ok(tables)
    }

    fn healthy_tablets(&self) -> Result<Vec<String>> {
        let rows = parse_table(&self.ns("showtablet", None)?);
        Ok(rows.into_iter().filter(|row| row[2] == "kHealthy").map(|row| row[0].clone()).collect())
    }

    /// Returns the mode and state of each partition on a tablet, keyed by `<tid>_<pid>`.
    fn partition_status(
        &self,
        endpoint: &str,
        tid: &str,
        pid: &str,
    ) -> Result<BTreeMap<String, (String, String)>> {
        let text = self.execute(&[
            "--role=client".into(),
            "--interactive=false".into(),
            format!("--endpoint={endpoint}"),
            format!("--cmd=gettablestatus {tid} {pid}"),
        ])?;
        ensure!(!text.contains("failed"), "{text}");
        let rows = parse_table(&text).into_iter().filter(|row| row.len() >= 4);
        Ok(rows
            .map(|row| (format!("{}_{}", row[0], row[1]), (row[3].clone(), row[4].clone())))
            .collect())
    }

    /// Waits until the latest operation on a partition has finished.
    async fn wait_op(&self, db: &str, name: &str, pid: &str) -> Result<()> {
        let started = Instant::now();
        loop {
            let rows = parse_table(&self.ns(&format!("showopstatus {name} {pid} "), Some(db))?);
            match rows.last().context("IndexError: no operation is shown")?[4].as_str() {
                "kDoing" | "kInited" => {}
                "kFailed" => bail!("the operation failed: {:?}", rows.last()),
                _ => return Ok(()),
            }
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "the operation did not finish: {:?}",
                rows.last()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn run_and_wait(
        &self,
        cmd: &str,
        expected_output: &str,
        db: &str,
        name: &str,
        pid: &str,
    ) -> Result<()> {
        let text = self.ns(cmd, Some(db))?;
        ensure!(text.contains(expected_output), "{cmd}: {text}");
        self.wait_op(db, name, pid).await
    }

    async fn change_leader(&self, db: &str, name: &str, pid: &str, to: &str) -> Result<()> {
        self.run_and_wait(&format!("changeleader {name} {pid} {to}"), "", db, name, pid).await
    }

    async fn recover(&self, db: &str, name: &str, pid: &str, endpoint: &str) -> Result<()> {
        let cmd = format!("recovertable {name} {pid} {endpoint}");
        self.run_and_wait(&cmd, "recover table ok", db, name, pid).await
    }

    async fn migrate_partition(
        &self,
        db: &str,
        name: &str,
        pid: &str,
        src: &str,
        dst: &str,
    ) -> Result<()> {
        let rows: Vec<Row> = self.tables(db, name)?.remove(name).context("the table is missing")?;
        let rows: Vec<Row> = rows.into_iter().filter(|row| row.pid == pid).collect();
        let is_sole_replica = rows.len() == 1;

        // A leader cannot be migrated, so its leadership is moved first.
        if rows.iter().any(|row| row.endpoint == src && row.leader) {
            if is_sole_replica {
                let cmd = format!("addreplica {name} {pid} {dst}");
                self.run_and_wait(&cmd, "ok", db, name, pid).await?;
            }
            self.change_leader(db, name, pid, if is_sole_replica { dst } else { "auto" }).await?;
            self.recover(db, name, pid, src).await?;
            if is_sole_replica {
                let cmd = format!("delreplica {name} {pid} {src}");
                return self.run_and_wait(&cmd, "ok", db, name, pid).await;
            }
        }

        let cmd = format!("migrate {src} {name} {pid} {dst}");
        self.run_and_wait(&cmd, "migrate ok", db, name, pid).await
    }

    pub(super) async fn recover_data(&self) -> Result<()> {
        for db in self.all_databases()? {
            let names: Vec<String> = self.tables(&db, "")?.into_keys().collect();
            for name in names {
                self.recover_table(&db, &name).await.with_context(|| format!("{db}.{name}"))?;
            }
        }
        Ok(())
    }

    /// Returns whether every replica is alive and its tablet reports the same role as `showtable`.
    fn is_healthy(&self, rows: &[Row]) -> Result<bool> {
        for row in rows {
            let status = self.partition_status(&row.endpoint, "", "")?;
            let mode = if row.leader { "kTableLeader" } else { "kTableFollower" };
            let reported = status.get(&format!("{}_{}", row.tid, row.pid));
            if !row.alive || reported.is_none_or(|(actual, _)| actual != mode) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn recover_table(&self, db: &str, name: &str) -> Result<()> {
        let rows = self.tables(db, name)?.remove(name).context("the table is missing")?;
        if self.is_healthy(&rows)? {
            return Ok(());
        }

        let body = serde_json::json!({"db": db, "name": name}).to_string();
        let reply = self.post(&self.leader, "/NameServer/ShowTable", &body)?;
        let tables = reply["table_info"].as_array().context("no table_info")?;
        ensure!(reply["code"] == 0 && tables.len() == 1, "{reply}");
        for partition in tables[0]["table_partition"].as_array().context("no partitions")? {
            self.recover_partition(db, name, &rows[0].tid, partition)?;
        }

        let started = Instant::now();
        loop {
            let ops = parse_table(&self.ns(&format!("showopstatus {name}  "), Some(db))?);
            let rows = self.tables(db, name)?.remove(name).context("the table is missing")?;
            if ops.iter().all(|row| row[4] != "kDoing") && self.is_healthy(&rows)? {
                return Ok(());
            }
            ensure!(started.elapsed() < WAIT_TIMEOUT, "the table is not healthy: {rows:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Loads and revives the leader of a partition if necessary, and starts the recovery of the other replicas.
    fn recover_partition(
        &self,
        db: &str,
        name: &str,
        tid: &str,
        partition: &serde_json::Value,
    ) -> Result<()> {
        let pid = partition["pid"].as_u64().context("no pid")?.to_string();
        let metas = partition["partition_meta"].as_array().context("no replicas")?;
        ensure!(
            metas.iter().all(|meta| meta["offset"].is_u64()),
            "KeyError: offset in {partition}"
        );
        let endpoint_of =
            |meta: &serde_json::Value| meta["endpoint"].as_str().unwrap_or_default().to_owned();

        let Some(leader) = metas.iter().rfind(|meta| meta["is_leader"] == true) else {
            return Ok(());
        };
        let endpoint = endpoint_of(leader);
        if !self.partition_status(&endpoint, tid, &pid)?.contains_key(&format!("{tid}_{pid}")) {
            let body = format!(
                r#"{{"table_meta": {{"name": "{name}", "tid": {tid}, "pid": {pid}, "ttl": 0, "seg_cnt": 8, "storage_mode": "kMemory"}}}}"#
            );
            self.post(&endpoint, "/TabletServer/LoadTable", &body)?;
        }
        if leader["is_alive"] == false {
            let cmd = format!("updatetablealive {name} {pid} {endpoint} yes");
            ensure!(self.ns(&cmd, Some(db))?.contains("update ok"), "{cmd}");
        }

        for other in metas.iter().map(endpoint_of).filter(|other| *other != endpoint) {
            let alive =
                metas.iter().any(|meta| endpoint_of(meta) == other && meta["is_alive"] != false);
            if alive {
                let cmd = format!("updatetablealive {name} {pid} {other} no");
                ensure!(self.ns(&cmd, Some(db))?.contains("update ok"), "{cmd}");
            }
            let cmd = format!("recovertable {name} {pid} {other}");
            ensure!(self.ns(&cmd, Some(db))?.contains("recover table ok"), "{cmd}");
        }
        Ok(())
    }

    pub(super) async fn scale_out(&self) -> Result<()> {
        for db in self.databases()? {
            loop {
                let endpoints = self.healthy_tablets()?;
                let tables = self.tables(&db, "")?;
                let partitions_on = |endpoint: &String| -> Vec<(&String, &String)> {
                    let replicas = tables
                        .iter()
                        .flat_map(|(name, rows)| rows.iter().map(move |row| (name, row)));
                    replicas
                        .filter(|(_, row)| row.endpoint == *endpoint)
                        .map(|(name, row)| (name, &row.pid))
                        .collect()
                };

                // Replicas move one at a time, until the tablets' counts differ by at most one.
                let fullest = endpoints
                    .iter()
                    .max_by_key(|endpoint| partitions_on(endpoint).len())
                    .context("no tablet")?;
                let emptiest = endpoints
                    .iter()
                    .min_by_key(|endpoint| partitions_on(endpoint).len())
                    .context("no tablet")?;
                if partitions_on(fullest).len() <= partitions_on(emptiest).len() + 1 {
                    break;
                }

                let on_target: BTreeSet<_> = partitions_on(emptiest).into_iter().collect();
                let mut movable = partitions_on(fullest)
                    .into_iter()
                    .filter(|partition| !on_target.contains(partition));
                let (name, pid) = movable.next().context("IndexError: nothing can be moved")?;
                self.migrate_partition(&db, name, pid, fullest, emptiest).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn scale_in(&self, leaving: &str) -> Result<()> {
        let remaining: Vec<String> =
            self.healthy_tablets()?.into_iter().filter(|endpoint| endpoint != leaving).collect();
        for db in self.databases()? {
            for (name, rows) in self.tables(&db, "")? {
                for row in rows.iter().filter(|replica| replica.endpoint == leaving) {
                    let tables = self.tables(&db, "")?;
                    let count = |endpoint: &String| {
                        tables
                            .values()
                            .flatten()
                            .filter(|replica| replica.endpoint == *endpoint)
                            .count()
                    };
                    let has_replica = |endpoint: &String| {
                        tables[&name]
                            .iter()
                            .any(|replica| replica.pid == row.pid && replica.endpoint == *endpoint)
                    };

                    let to = remaining
                        .iter()
                        .filter(|endpoint| !has_replica(endpoint))
                        .min_by_key(|endpoint| count(endpoint));
                    let to = to.context("can not find endpoint to migrate")?;
                    self.migrate_partition(&db, &name, &row.pid, leaving, to).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn pre_upgrade(&self, endpoint: &str) -> Result<Vec<MovedLeader>> {
        let mut moved = Vec::new();
        for db in self.databases()? {
            for (name, rows) in self.tables(&db, "")? {
                for row in rows.iter().filter(|replica| replica.endpoint == endpoint) {
                    let status = self.partition_status(endpoint, &row.tid, &row.pid)?;
                    let mode = status.get(&format!("{}_{}", row.tid, row.pid));
                    if mode.is_none_or(|(mode, _)| mode != "kTableLeader") {
                        continue;
                    }
                    let _ = row.offset;

                    // A sole replica needs a temporary second one that can take over.
                    let is_sole_replica =
                        rows.iter().filter(|replica| replica.pid == row.pid).count() == 1;
                    let mut extra = None;
                    if is_sole_replica {
                        let others =
                            self.healthy_tablets()?.into_iter().filter(|other| other != endpoint);
                        let to = others.min().context("no other tablet")?;
                        let cmd = format!("addreplica {name} {} {to}", row.pid);
                        self.run_and_wait(&cmd, "ok", &db, &name, &row.pid).await?;
                        extra = Some(to);
                    }

                    let to = extra.as_deref().unwrap_or("auto");
                    self.change_leader(&db, &name, &row.pid, to).await?;
                    self.recover(&db, &name, &row.pid, endpoint).await?;
                    moved.push(MovedLeader {
                        db: db.clone(),
                        name: name.clone(),
                        pid: row.pid.clone(),
                        extra,
                    });
                }
            }
        }
        Ok(moved)
    }

    pub(super) async fn post_upgrade(&self, endpoint: &str, moved: &[MovedLeader]) -> Result<()> {
        let started = Instant::now();
        for db in self.all_databases()? {
            let is_pending = |row: &Vec<String>| ["kInited", "kDoing"].contains(&row[4].as_str());
            while parse_table(&self.ns("showopstatus   ", Some(&db))?).iter().any(is_pending) {
                ensure!(started.elapsed() < WAIT_TIMEOUT, "the operations did not finish");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }

        for MovedLeader { db, name, pid, extra } in moved {
            let rows = self.tables(db, name)?.remove(name).context("the table is missing")?;
            let key = format!("{}_{pid}", rows[0].tid);
            let status = self.partition_status(endpoint, &rows[0].tid, pid)?;
            let (mode, _) = status.get(&key).context("the tablet does not list the partition")?;
            if mode == "kTableLeader" {
                continue;
            }

            let leader =
                rows.iter().find(|row| row.pid == *pid && row.leader).context("no leader")?;
            let leader = extra.clone().unwrap_or_else(|| leader.endpoint.clone());
            self.change_leader(db, name, pid, endpoint).await?;
            self.recover(db, name, pid, &leader).await?;
            if let Some(extra) = extra {
                let cmd = format!("delreplica {name} {pid} {extra}");
                self.run_and_wait(&cmd, "ok", db, name, pid).await?;
            }
        }
        Ok(())
    }

    pub(super) fn show_op_status(&self) -> Result<usize> {
        let mut count = 0;
        for db in self.all_databases()? {
            for row in parse_table(&self.ns("showopstatus   ", Some(&db))?) {
                ensure!(row.len() == 10, "ValueError: a row of {} cells: {row:?}", row.len());
                ensure!(
                    !INTERNAL_DATABASES.contains(&db.as_str()),
                    "an operation of an unknown database: {row:?}"
                );
                count += 1;
            }
        }
        ensure!(count > 0, "no operation is shown");
        Ok(count)
    }

    pub(super) fn show_table_status(&self) -> Result<usize> {
        let text = self.run_via_zk("sql_client", "--cmd=show table status like '%';")?;
        ensure!(!text.contains("failed"), "{text}");
        let rows = parse_table(&text);
        ensure!(
            rows.first().is_some_and(|row| row.len() == 14),
            "the header is {:?}",
            rows.first()
        );
        let tables = rows.iter().skip(1).filter(|row| [13, 14].contains(&row.len()));
        let tables: Vec<_> = tables.collect();
        ensure!(tables.len() == 2 && tables.iter().all(|row| row[8] == "0"), "{text}");
        Ok(tables.len())
    }

    /// Checks that a nameserver returns the same `ShowTable` reply as the leader. The tool itself only queries the
    /// leader.
    pub(super) async fn await_same_reply_as_leader(&self, nameserver: &str) -> Result<()> {
        let started = Instant::now();
        let body = serde_json::json!({"db": DB, "name": "t"}).to_string();
        loop {
            let reply = self.post(nameserver, "/NameServer/ShowTable", &body)?;
            let expected = self.post(&self.leader, "/NameServer/ShowTable", &body)?;
            if reply == expected && reply["code"] == 0 {
                return Ok(());
            }

            // Tablet reports may arrive between the two requests, so a mismatch is retried.
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "{nameserver} returns {reply}, but the leader returns {expected}"
            );
        }
    }

    /// Sends a POST request as Python's `requests` does.
    fn post(&self, endpoint: &str, path: &str, body: &str) -> Result<serde_json::Value> {
        self.posts.set(self.posts.get() + 1);
        let mut stream = TcpStream::connect(endpoint)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nHost: {endpoint}\r\nUser-Agent: python-requests/2.31.0\r\nAccept-Encoding: gzip, deflate\r\nAccept: */*\r\nConnection: close\r\nContent-type: application/json\r\nAuthorization: foo\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no HTTP response")?;
        ensure!(head.starts_with("HTTP/1.1 200 "), "{response}");
        Ok(serde_json::from_str(body)?)
    }
}

/// Returns the rows after the first line of six or more dashes, split at whitespace.
fn parse_table(text: &str) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut in_body = false;
    for line in text.lines().map(str::trim_start) {
        if line.starts_with("------") {
            in_body = true;
        } else if in_body && !line.trim().is_empty() {
            rows.push(line.split_whitespace().map(str::to_owned).collect());
        }
    }
    rows
}
