//! Runs a Prometheus server that scrapes a cluster every two seconds and evaluates alert rules every second.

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

/// The name of the binary, and of the Debian package that provides it.
const BINARY: &str = "prometheus";
/// The port can be fixed, because each test cluster has its own loopback address.
const PORT: u16 = 9090;
const EVALUATION_INTERVAL: &str = "1s";
/// The scrape interval is also the scrape timeout, so it must be long enough for a busy machine.
const SCRAPE_INTERVAL: &str = "2s";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running Prometheus process, which is killed on drop.
pub struct Prometheus {
    endpoint: String,
    home: TempDir,
    _process: Child,
}

impl Prometheus {
    /// Returns whether the Prometheus binary can be run.
    pub async fn is_installed() -> bool {
        Command::new(BINARY).arg("--version").output().await.is_ok()
    }

    /// Starts Prometheus with the given alert rules, and waits until it is ready.
    ///
    /// # Errors
    /// Returns an error if Prometheus does not become ready in time.
    pub async fn start(cluster: &Cluster, rules: &str) -> Result<Self> {
        let job = |name: &str, role| {
            let servers = cluster
                .servers_with_role(role)
                .into_iter()
                .map(|server| &cluster.servers[server].endpoint);
            let targets: Vec<&String> = servers.collect();
            let group = json!({"targets": targets, "labels": {"cluster": "drill"}});
            json!({"job_name": name, "static_configs": [group]})
        };
        // JSON is valid YAML.
        let config = json!({
            "global": {
                "scrape_interval": SCRAPE_INTERVAL,
                "scrape_timeout": SCRAPE_INTERVAL,
                "evaluation_interval": EVALUATION_INTERVAL,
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
        let process = Command::new(BINARY)
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", home.path().join("data").display()))
            .arg(format!("--web.listen-address={endpoint}"))
            .args(["--web.enable-lifecycle", "--log.level=error"])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;

        let started = Instant::now();
        while request(&endpoint, "GET", "/-/ready").is_err() {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "{BINARY} is not ready at {endpoint}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Self { endpoint, home, _process: process })
    }

    /// Replaces the alert rules.
    ///
    /// # Errors
    /// Returns an error if the rules are invalid.
    pub fn replace_rules(&self, rules: &str) -> Result<()> {
        fs::write(self.home.path().join("rules.yml"), rules)?;
        request(&self.endpoint, "POST", "/-/reload").map(drop)
    }

    fn get(&self, path: &str) -> Result<Value> {
        let response: Value = serde_json::from_str(&request(&self.endpoint, "GET", path)?)?;
        Ok(response["data"].clone())
    }

    /// Returns the names of the firing alerts.
    ///
    /// # Errors
    /// Returns an error if Prometheus does not respond.
    pub fn firing(&self) -> Result<BTreeSet<String>> {
        let data = self.get("/api/v1/alerts")?;
        let alerts = data["alerts"].as_array().context("no list of alerts")?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        let names = firing.filter_map(|alert| alert["labels"]["alertname"].as_str());
        Ok(names.map(ToOwned::to_owned).collect())
    }

    /// Waits until Prometheus has scraped all servers again and evaluated the rules on the new samples.
    ///
    /// # Errors
    /// Returns an error if a rule fails, or if no evaluation happens in time.
    pub async fn next_evaluation(&self) -> Result<()> {
        // The first evaluations may still see samples from the previous scrape.
        for _ in 0..3 {
            let before = self.last_evaluation_time()?;
            let started = Instant::now();
            while self.last_evaluation_time()? == before {
                ensure!(
                    started.elapsed() < WAIT_TIMEOUT,
                    "timed out waiting for a rule evaluation"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the time of the last rule evaluation.
    fn last_evaluation_time(&self) -> Result<Value> {
        let group = self.get("/api/v1/rules")?["groups"][0].clone();
        for rule in group["rules"].as_array().context("no rules")? {
            ensure!(rule["health"] != "err", "a rule fails: {rule}");
        }
        Ok(group["lastEvaluation"].clone())
    }

    /// Returns the number of series that `query` currently yields.
    ///
    /// # Errors
    /// Returns an error if the query is invalid.
    pub fn count_series(&self, query: &str) -> Result<usize> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.get(&format!("/api/v1/query?query={escaped}"))?;
        Ok(data["result"].as_array().context("no result")?.len())
    }
}
