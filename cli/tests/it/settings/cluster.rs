//! A cluster of one nameserver and a few tablets, and the commands that operators run against it.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use stela_client::{Client, Options};
use stela_test_support::Poller;
use stela_test_support::process::server_args;
use stela_types::level::Level;
use tempfile::TempDir;

use super::http::{Request, metric};
use crate::process::{Outcome, Server, address, run, spawn};
use crate::servers::{as_strs, nameserver};

/// The time after which a test gives up waiting. It is generous because the machine may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls until a condition holds, and fails the test if it never does.
#[track_caller]
pub fn wait_until(condition: &str, holds: impl FnMut() -> bool) {
    Poller::start(WAIT_TIMEOUT, POLL_INTERVAL).until(condition, holds);
}

/// Parses the rows that a command printed with `--output=json`.
#[track_caller]
pub fn rows(outcome: &Outcome) -> Vec<Value> {
    serde_json::from_str(&outcome.out).unwrap_or_else(|error| panic!("{error}: {outcome:?}"))
}

/// Parses the output of a command that prints `N` tables with `--output=json`, one per line.
#[track_caller]
pub fn tables<const N: usize>(outcome: &Outcome) -> [Vec<Value>; N] {
    let tables: Vec<Vec<Value>> =
        outcome.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    tables.try_into().unwrap_or_else(|_| panic!("expected {N} tables: {outcome:?}"))
}

/// A running cluster. Its servers use the longest timeouts, so that a busy machine causes no failover.
pub struct Cluster {
    /// The tablets, in the order in which they were started.
    pub tablets: Vec<Server>,
    /// The only nameserver.
    pub nameserver: Server,
    ip: String,
    root: TempDir,
}

impl Cluster {
    /// Starts a cluster with this number of tablets.
    pub fn start(tablets: usize) -> Self {
        Self::start_with(tablets, |ip, root| {
            let flags = nameserver(ip, root);
            spawn(&[&as_strs(&flags)[..], &["--tablet_heartbeat_timeout=10000"]].concat())
        })
    }

    /// Starts a cluster with a custom nameserver. `start_nameserver` receives the IP address and the root directory.
    pub fn start_with(
        tablets: usize,
        start_nameserver: impl FnOnce(&str, &Path) -> Server,
    ) -> Self {
        let root = tempfile::tempdir().unwrap();
        let ip = address();
        let mut nameserver = start_nameserver(&ip, root.path());
        nameserver.wait_for_line("nameserver ready");
        let mut cluster = Self { tablets: Vec::new(), nameserver, ip, root };
        (0..tablets).for_each(|_| cluster.add_tablet());
        wait_until("the cluster has the newest format level", || {
            cluster.nameserver_metric("stela_format_level") == Some(Level::KNOWN.0.into())
        });
        cluster
    }

    /// Starts another tablet and waits until it is registered.
    pub fn add_tablet(&mut self) {
        self.add_tablet_with(&[]);
    }

    /// Starts a tablet for each of `names`, with `--zone` or `--host_name` set to that name, and waits until the
    /// nameserver knows the names.
    pub fn add_tablets_in(&mut self, flag: &str, names: &[&str]) {
        for name in names {
            self.add_tablet_with(&[&format!("--{flag}={name}")]);
            let endpoint = self.tablet_endpoint(self.tablets.len() - 1);
            wait_until("the nameserver knows the tablet's locality", || {
                let [_, tablets, ..] = tables::<4>(&self.stela(&["cluster", "placement"]));
                let is_named = |row: &Value| row["zone"] == *name || row["host"] == *name;
                tablets.iter().any(|row| row["endpoint"] == endpoint && is_named(row))
            });
        }
    }

    fn add_tablet_with(&mut self, more_flags: &[&str]) {
        let number = self.tablets.len();
        self.tablets.push(self.start_tablet(number, more_flags));
        self.wait_for_online_tablets(number + 1);
    }

    /// Starts the process of a tablet, and waits until it is registered.
    pub fn start_tablet(&self, number: usize, more_flags: &[&str]) -> Server {
        let dir = self.root().join(format!("tablet{number}"));
        let args =
            server_args("tablet", &self.tablet_endpoint(number), &self.nameserver_endpoint(), &dir);
        let flags = ["--replica_lag_ms=60000", "--slow_follower_ms=0", "--make_snapshot_time=24"];

        let mut tablet = spawn(&[&as_strs(&args)[..], &flags[..], more_flags].concat());
        tablet.wait_for_line("tablet ready");
        tablet
    }

    /// Waits until the nameserver counts exactly this many tablets as online.
    pub fn wait_for_online_tablets(&self, count: usize) {
        wait_until(&format!("{count} tablets are online"), || {
            self.nameserver_metric(r#"stela_tablets{state="online"}"#) == Some(count as f64)
        });
    }

    /// Starts a standby `west` that replicates the database `db`, and waits for its first copy.
    pub fn start_standby(&self) -> Self {
        let standby = Self::start(1);
        self.stela(&[
            "replication",
            "add",
            "west",
            "--databases=db",
            "--standby",
            &standby.nameserver_endpoint(),
        ]);
        wait_until("the standby is connected", || {
            self.try_stela(&["replication", "status"]).out.contains("\"connected\"")
        });
        standby
    }

    /// Runs a command of `ns_client` in the database `db`. The command must succeed.
    #[track_caller]
    pub fn command_in_db(&self, command: &str) -> Outcome {
        self.stela(&["ns-client", "--strict_exit", "--database=db", &format!("--cmd={command}")])
    }

    /// Returns the root directory, which is deleted with the cluster.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the address of the nameserver.
    pub fn nameserver_endpoint(&self) -> String {
        format!("{}:6527", self.ip)
    }

    /// Returns the address of a tablet.
    pub fn tablet_endpoint(&self, number: usize) -> String {
        format!("{}:{}", self.ip, 9527 + number)
    }

    /// Returns a metric of the nameserver, or `None` if it is not reported.
    pub fn nameserver_metric(&self, name: &str) -> Option<f64> {
        metric(&self.nameserver_endpoint(), name)
    }

    /// Returns a metric of a tablet, and panics if it is not reported.
    pub fn tablet_metric(&self, number: usize, name: &str) -> f64 {
        metric(&self.tablet_endpoint(number), name).unwrap_or_else(|| panic!("no metric {name}"))
    }

    /// Runs a subcommand of `stela` against this cluster, with JSON output.
    pub fn try_stela(&self, args: &[&str]) -> Outcome {
        let nameservers = format!("--nameservers={}", self.nameserver_endpoint());
        run(&[args, &[&nameservers, "--output=json"]].concat())
    }

    /// Runs a subcommand of `stela` that must succeed. If it creates a table, waits until that is fully replicated.
    #[track_caller]
    pub fn stela(&self, args: &[&str]) -> Outcome {
        let outcome = self.try_stela(args);
        assert_eq!(outcome.status, 0, "{args:?}: {outcome:?}");

        if args.starts_with(&["table", "create"])
            || args.iter().any(|arg| arg.starts_with("--cmd=create "))
        {
            self.wait_for_newest_table();
        }
        outcome
    }

    /// Waits until every partition of the newest table is served, and its in-sync replicas have reported.
    ///
    /// A creation returns before the tablets have started the table. If a test killed a follower then, the leader would
    /// wait for its first connection for all of `--replica_lag_ms`.
    pub fn wait_for_newest_table(&self) {
        let options = Options::new(vec![self.nameserver_endpoint()]);
        let wait = || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let admin = runtime.block_on(Client::connect(options)).unwrap().admin();

            wait_until("the new table is fully replicated", || {
                let tables = runtime.block_on(admin.show_table("", "", true)).unwrap().tables;
                let newest =
                    tables.iter().max_by_key(|row| row.table.as_ref().map(|table| table.tid));
                newest.unwrap().partitions.iter().all(|partition| {
                    partition.serving
                        && partition
                            .replicas
                            .iter()
                            .all(|replica| replica.known || !replica.in_sync)
                })
            });
        };

        // The caller may be an async test, whose thread cannot run a second runtime.
        std::thread::spawn(wait).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }

    /// Runs a command of `ns_client` that must succeed.
    #[track_caller]
    pub fn command(&self, command: &str) -> Outcome {
        let command = format!("--cmd={command}");
        self.stela(&["ns-client", "--strict_exit", "--zk_session_timeout=30000", &command])
    }

    /// Returns the flag with which OpenMLDB's scripts name the cluster.
    pub fn cluster_flag(&self) -> String {
        format!("--zk_cluster={}", self.nameserver_endpoint())
    }

    /// Runs a command of `ns_client` with the flags of OpenMLDB's scripts. The command may fail.
    pub fn run_command(&self, command: &str, extra_args: &[&str]) -> Outcome {
        let args: [&str; 5] = [
            "--role=ns_client",
            &self.cluster_flag(),
            "--zk_root_path=/openmldb",
            "--interactive=false",
            &format!("--cmd={command}"),
        ];
        run(&[&args[..], extra_args].concat())
    }

    /// Sends an HTTP request to the nameserver, and returns the status and the body of the response.
    #[track_caller]
    pub fn try_http(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        Request::send(&self.nameserver_endpoint(), method, path, body).json()
    }

    /// Sends an HTTP request that must succeed. If it creates a table, waits until that is fully replicated.
    #[track_caller]
    pub fn http(&self, method: &str, path: &str, body: &str) -> Value {
        let (status, response) = self.try_http(method, path, body);
        assert_eq!(status, 200, "{method} {path}: {response}");

        if method == "POST" && path.ends_with("/tables") {
            self.wait_for_newest_table();
        }
        response
    }

    /// Sets a key with `confset`.
    #[track_caller]
    pub fn confset(&self, key: &str, value: impl std::fmt::Display) {
        self.command(&format!("confset {key} '{value}'"));
    }

    /// Returns the endpoint of each replica of a table, and whether the replica is a live leader.
    pub fn replicas(&self, table: &str) -> Vec<(String, bool)> {
        let replica = |row: &Value| {
            let leads = row["role"] == "leader" && row["is_alive"] == true;
            (row["endpoint"].as_str().unwrap().to_owned(), leads)
        };
        rows(&self.command(&format!("showtable {table}"))).iter().map(replica).collect()
    }

    /// Returns the number of partitions of a table that a tablet leads.
    pub fn led_by(&self, number: usize, table: &str) -> usize {
        let leader = (self.tablet_endpoint(number), true);
        self.replicas(table).iter().filter(|replica| **replica == leader).count()
    }

    /// Returns the finding of `stela doctor` with this identifier, if there is one.
    pub fn finding(&self, id: &str) -> Option<Value> {
        rows(&self.try_stela(&["doctor"])).into_iter().find(|finding| finding["row"] == id)
    }

    /// Scans a key and returns its values, newest first.
    pub fn scan(&self, table: &str, key: &str) -> Vec<String> {
        let scanned_rows = rows(&self.command(&format!("scan {table} {key} 0 0")));
        scanned_rows.iter().map(|row| row["data"].as_str().unwrap().to_owned()).collect()
    }
}
