//! The environment, address and arguments of a process under test.

use std::path::Path;
use std::process::{Command, Stdio};

/// Keeps a command from finding the user's own cluster, in the environment or in the `cluster.conf` of an installed
/// package.
pub fn hide_user_cluster(command: &mut Command) {
    command.env("STELA_CLUSTER_CONF", "");
    command.env_remove("STELA_NAMESERVERS").env_remove("STELA_ZK_CLUSTER");
}

/// Captures the output of a command, and hides the test's `STELA_` variables from it. Servers use short log segments.
pub fn isolate(command: &mut Command) {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("STELA_"))
    {
        command.env_remove(name);
    }
    hide_user_cluster(command);

    // Interactive sessions must not write a history file.
    command.env("STELA_LOG", "warn").env("STELA_HISTFILE", "");
    command.env("STELA_TESTS_SHORT_SEGMENTS", "1");
}

/// Returns a random loopback IP address, so that the fixed ports of concurrent tests do not collide.
pub fn address() -> String {
    let [a, b, c]: [u8; 3] = rand::random();
    format!("127.{}.{b}.{}", a.clamp(1, 254), c.clamp(2, 254))
}

/// Returns the arguments that every server needs. A nameserver also receives `--bootstrap`.
pub fn server_args(role: &str, endpoint: &str, nameservers: &str, dir: &Path) -> Vec<String> {
    let mut args = vec![
        format!("--role={role}"),
        format!("--endpoint={endpoint}"),
        format!("--nameservers={nameservers}"),
        format!("--db_root_path={}", dir.display()),
    ];
    if role == "nameserver" {
        args.push("--bootstrap".into());
    }
    args
}
