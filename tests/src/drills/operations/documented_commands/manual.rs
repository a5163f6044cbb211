//! Reads commands from the manual, and runs them on a drill's cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::secure::Security;

use crate::cluster::{self, Cluster, Role};
use crate::wait::until_ok;

/// The limit for one command, which may wait for a slow copy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(400);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The text of a page under one heading.
pub(super) struct Section(&'static str);

impl Section {
    pub(super) fn of(page: &'static str, heading: &str) -> Result<Self> {
        let (_, rest) = page
            .split_once(&format!("\n## {heading}\n"))
            .with_context(|| format!("the manual has no section '{heading}'"))?;
        Ok(Self(rest.split("\n## ").next().unwrap_or(rest)))
    }

    /// Returns the lines of the code block with this number, counted from 0.
    pub(super) fn block(&self, number: usize) -> Result<Vec<&'static str>> {
        let block = self.0.split("```").skip(1).step_by(2).nth(number);
        let lines = block.context("the section lacks a code block")?.lines().skip(1);
        Ok(lines.map(str::trim).filter(|line| !line.is_empty()).collect())
    }

    /// Returns the command in running text that starts with `prefix`.
    pub(super) fn inline(&self, prefix: &str) -> Result<Vec<&'static str>> {
        let command = self.0.split('`').find(|span| span.starts_with(prefix));
        Ok(vec![command.with_context(|| format!("the section does not mention '{prefix}'"))?])
    }
}

/// An operator who types the manual's commands.
pub(super) struct Operator<'a> {
    pub(super) cluster: &'a mut Cluster,
    /// The servers of the machine on which the operator is logged in.
    pub(super) machine: &'a [usize],
    /// The manual's addresses, each with the text that takes its place.
    pub(super) addresses: &'a [(&'a str, String)],
}

impl Operator<'_> {
    /// Runs the commands, and returns their output.
    pub(super) async fn run(&mut self, commands: &[&str]) -> Result<String> {
        let mut output = String::new();
        for command in commands {
            let replace =
                |line: String, (example, real): &(&str, String)| line.replace(example, real);
            let line = self.addresses.iter().fold((*command).to_owned(), replace);
            println!("$ {line}");
            output += &self.run_line(&line).await.context(line)?;
        }
        Ok(output)
    }

    async fn run_line(&mut self, line: &str) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["stela", ref arguments @ ..] => return self.stela(arguments).await,
            ["sudo", "systemctl", "restart", unit] => {
                let server = self.server_of(unit)?;
                self.cluster.stop(server)?;
                self.cluster.launch(server)?;
            }
            ["sudo", "systemctl", "enable", "--now", ref units @ ..] => {
                for unit in units {
                    self.cluster.launch(self.server_of(unit)?)?;
                }
            }
            ["curl", .., url] => await_success(url).await?,
            ["sudo", ..] => bail!("the drill does not know this command"),
            _ => {
                return self.stela(&["ns-client", "--strict_exit", &format!("--cmd={line}")]).await;
            }
        }
        Ok(String::new())
    }

    fn server_of(&self, unit: &str) -> Result<usize> {
        let role = if unit == "stela-tablet" { Role::Tablet } else { Role::Nameserver };
        let server = self.machine.iter().find(|server| self.cluster.servers[**server].role == role);
        server.copied().with_context(|| format!("the machine has no {unit}"))
    }

    async fn stela(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(cluster::stela()?);
        command
            .args(arguments)
            .env("STELA_NAMESERVERS", self.cluster.nameservers())
            .kill_on_drop(true);
        let output = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await??;

        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        ensure!(output.status.success(), "the command ended with {}:\n{text}", output.status);
        Ok(text)
    }
}

/// Does what `curl --retry` does.
async fn await_success(url: &str) -> Result<()> {
    let (endpoint, path) = url.split_at(url.find('/').context("the URL has no path")?);
    let security = Security::process_default();
    let get = async || {
        security.get_within(endpoint, path, PROBE_TIMEOUT).await.map_err(anyhow::Error::msg)
    };
    until_ok(url, COMMAND_TIMEOUT, get).await.map(drop)
}
