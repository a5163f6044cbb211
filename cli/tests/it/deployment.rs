//! The files and commands of a cluster with authentication, whose servers a test starts individually.

use stela_common::fs;
use stela_types::level::Level;
use tempfile::TempDir;

use crate::process::{Outcome, Server, address, stela, wait_for_exit};
use crate::settings::cluster::wait_until;
use crate::settings::http::metric;

pub const PASSWORD: &str = "canary p\u{e4}ss:word";
pub const PEER: &str = "--peer_secrets=secrets";
pub const SECURED: &str = "--peer_secrets=secrets --admin_password_file=password";
pub const LOGIN: &str = "--user=root --password_file=password";
pub const NAMESERVER_PORT: u16 = 6527;
pub const TABLET_PORT: u16 = 9527;

/// The addresses and files of a cluster. All commands run in its directory.
pub struct Deployment {
    pub root: TempDir,
    pub ip: String,
    nameservers: Vec<String>,
}

impl Deployment {
    pub fn new(nameservers: usize) -> Self {
        let ip = address();
        let nameservers =
            (NAMESERVER_PORT..).take(nameservers).map(|port| format!("{ip}:{port}")).collect();
        let deployment = Self { root: tempfile::tempdir().unwrap(), ip, nameservers };
        deployment.write("secrets", "canary-of-the-servers\n");
        deployment.write("password", PASSWORD);
        deployment
    }

    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.root.path().join(name), contents).unwrap();
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = stela(&line.split_whitespace().collect::<Vec<_>>());
        command.current_dir(&self.root).env("STELA_NAMESERVERS", self.nameservers.join(","));
        command
    }

    pub fn run(&self, line: &str, input: &str) -> Outcome {
        wait_for_exit(
            self.command(line).stdin(std::process::Stdio::piped()).spawn().unwrap(),
            input,
        )
    }

    #[track_caller]
    pub fn expect_ok(&self, line: &str) -> String {
        let outcome = self.run(line, "");
        assert_eq!(outcome.status, 0, "{line}: {outcome:?}");
        outcome.out
    }

    pub fn start(&self, role: &str, port: u16, flags: &str) -> Server {
        let files =
            format!("--db_root_path={port} --log_file=log --log=info,stela=debug,openraft=off");
        Server::spawn(
            self.command(&format!("{role} --endpoint={}:{port} {files} {flags}", self.ip)),
        )
    }

    pub fn nameserver(&self, number: u16, flags: &str) -> Server {
        self.start("nameserver --bootstrap", NAMESERVER_PORT + number, flags)
    }

    /// Returns the log that all servers share.
    pub fn log(&self) -> String {
        fs::read_to_string(self.root.path().join("log")).unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log has '{text}'"), || self.log().contains(text));
    }

    /// Waits until an open cluster has left the first format level, which has no users.
    #[track_caller]
    pub fn wait_for_newest_level(&self) {
        let nameserver = &self.nameservers[0];
        wait_until("the cluster has the newest format level", || {
            metric(nameserver, "stela_format_level") == Some(Level::KNOWN.0.into())
        });
    }

    #[track_caller]
    pub fn wait_for_login(&self, credentials: &str) {
        wait_until("the login works", || {
            self.run(&format!("access show {credentials}"), "").status == 0
        });
    }
}
