//! A Prometheus that collects the metrics of a cluster and evaluates alert rules, every second or two.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use stela_common::fs;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Role};
use crate::drills::operations::metrics::request;

/// The program, which Debian has as a package of this name.
const PROGRAM: &str = "prometheus";
/// Nothing else listens at the address of a cluster.
const PORT: u16 = 9090;
const EVALUATED: &str = "1s";
/// This is also how long a server may take to answer, on a busy machine.
const COLLECTED: &str = "2s";
const LIMIT: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(100);

/// The running process. It ends when this is dropped.
pub struct Prometheus {
    endpoint: String,
    home: TempDir,
    _process: Child,
}

impl Prometheus {
    /// Whether it can be started here.
    pub async fn is_installed() -> bool {
        Command::new(PROGRAM).arg("--version").output().await.is_ok()
    }

    /// Starts it with these alert rules, and waits until it answers.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn start(cluster: &Cluster, rules: &str) -> Result<Self> {
        let job = |name: &str, role| {
            let servers = cluster.of(role).into_iter().map(|at| &cluster.servers[at].endpoint);
            let targets: Vec<&String> = servers.collect();
            let group = json!({"targets": targets, "labels": {"cluster": "drill"}});
            json!({"job_name": name, "static_configs": [group]})
        };
        // JSON is YAML, too.
        let config = json!({
            "global": {
                "scrape_interval": COLLECTED,
                "scrape_timeout": COLLECTED,
                "evaluation_interval": EVALUATED,
            },
            "rule_files": ["rules.yml"],
            "scrape_configs": [
                job("stela-nameserver", Role::Nameserver),
                job("stela-tablet", Role::Tablet),
            ],
        });
        let home = tempfile::tempdir()?;
        let file = home.path().join("prometheus.yml");
        fs::write(&file, config.to_string())?;
        fs::write(home.path().join("rules.yml"), rules)?;
        let host = cluster.nameservers().split(':').next().context("no nameserver")?;
        let endpoint = format!("{host}:{PORT}");
        let process = Command::new(PROGRAM)
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", home.path().join("data").display()))
            .arg(format!("--web.listen-address={endpoint}"))
            .args(["--web.enable-lifecycle", "--log.level=error"])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let begun = Instant::now();
        while request(&endpoint, "GET", "/-/ready").is_err() {
            ensure!(begun.elapsed() < LIMIT, "{PROGRAM} does not answer at {endpoint}");
            tokio::time::sleep(LOOK).await;
        }
        Ok(Self { endpoint, home, _process: process })
    }

    /// Replaces the alert rules.
    ///
    /// # Errors
    /// They are invalid.
    pub fn replace_rules(&self, rules: &str) -> Result<()> {
        fs::write(self.home.path().join("rules.yml"), rules)?;
        request(&self.endpoint, "POST", "/-/reload").map(drop)
    }

    fn get(&self, path: &str) -> Result<Value> {
        let answer: Value = serde_json::from_str(&request(&self.endpoint, "GET", path)?)?;
        Ok(answer["data"].clone())
    }

    /// The names of the alerts that fire.
    ///
    /// # Errors
    /// It does not answer.
    pub fn firing(&self) -> Result<BTreeSet<String>> {
        let told = self.get("/api/v1/alerts")?;
        let alerts = told["alerts"].as_array().context("no list of alerts")?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        let names = firing.filter_map(|alert| alert["labels"]["alertname"].as_str());
        Ok(names.map(ToOwned::to_owned).collect())
    }

    /// Waits until it has collected all metrics and evaluated all rules again.
    ///
    /// # Errors
    /// A rule fails, or nothing is evaluated.
    pub async fn next_evaluation(&self) -> Result<()> {
        // The first ones may still see what was collected before.
        for _ in 0..3 {
            let (before, begun) = (self.evaluated()?, Instant::now());
            while self.evaluated()? == before {
                ensure!(begun.elapsed() < LIMIT, "no rule is evaluated");
                tokio::time::sleep(LOOK).await;
            }
        }
        Ok(())
    }

    /// When the rules were evaluated last.
    fn evaluated(&self) -> Result<Value> {
        let group = self.get("/api/v1/rules")?["groups"][0].clone();
        for rule in group["rules"].as_array().context("no rules")? {
            ensure!(rule["health"] != "err", "a rule fails: {rule}");
        }
        Ok(group["lastEvaluation"].clone())
    }

    /// The number of values that a query has now.
    ///
    /// # Errors
    /// The query is invalid.
    pub fn count(&self, query: &str) -> Result<usize> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let told = self.get(&format!("/api/v1/query?query={escaped}"))?;
        Ok(told["result"].as_array().context("no result")?.len())
    }
}
