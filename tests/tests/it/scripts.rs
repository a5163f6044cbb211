//! Runs the scripts in `deploy/` as an operator does: start, stop and recover, including their responses to invalid
//! input. `.ci/run drills` runs the scripts in `deploy/drills/`.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Mode, chmod};
use rustix::process::{Pid, Signal, kill_process};
use stela_common::fs::{self, Disk};
use stela_test_support::process::address;
use stela_test_support::slots::{self, Demand};
use tempfile::TempDir;

const GENEROUS_NAMESERVER_FLAGS: &str =
    "--nameserver_round_trip_ms=200\n--tablet_heartbeat_timeout=5000\n";
const GENEROUS_TABLET_FLAGS: &str = "--replica_lag_ms=5000\n--slow_follower_ms=2500\n";

/// A temporary deployment: a hosts file for three nameservers and three tablets, and the binary that they run.
pub(crate) struct Deployment {
    root: TempDir,
    ip: String,
}

/// The exit status and output of a script.
pub(crate) struct ScriptOutput {
    pub(crate) status: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

pub(crate) fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

pub(crate) fn run_and_capture(command: &mut Command) -> ScriptOutput {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    println!("{command:?}: {}\n{out}{err}", output.status);
    ScriptOutput { status: output.status.code(), out, err }
}

impl Deployment {
    pub(crate) fn new() -> Self {
        slots::reserve(Demand::Cluster);
        let root =
            tempfile::Builder::new().prefix("stela-scripts-").tempdir().expect("a directory");
        let deployment = Self { root, ip: address() };
        deployment.write_wrapper("");
        chmod(deployment.path("stela"), Mode::RWXU).expect("an executable file");
        deployment.write_setsid();
        deployment.write("hosts", &deployment.hosts());
        // The repository's env.sh may name the user's own cluster.
        deployment.write("env.sh", "");

        // The tests count the replicas in sync and compare leaders, so a busy machine must change neither.
        let flags = |role: &str| {
            fs::read_to_string(script(&format!("conf/{role}.flags"))).expect("a flag file")
        };
        deployment.write("nameserver.flags", &(flags("nameserver") + GENEROUS_NAMESERVER_FLAGS));
        deployment.write("tablet.flags", &(flags("tablet") + GENEROUS_TABLET_FLAGS));
        deployment
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text.as_bytes()).unwrap_or_else(|e| panic!("{name}: {e}"));
    }

    /// Writes the `stela` executable as a shell script that runs `first` and then executes the test harness. The
    /// harness can act as `stela` and is always built, whereas the real binary may be missing.
    fn write_wrapper(&self, first: &str) {
        let harness = env!("CARGO_BIN_EXE_stela-tests");
        let exec = format!("STELA_TESTS_SHORT_SEGMENTS=1 exec '{harness}' as-stela \"$@\"");
        self.write("stela", &format!("#!/bin/sh\n{first}\n{exec}\n"));
    }

    /// Replaces `setsid` with a script that keeps the servers in the session of the tests.
    ///
    /// Linux shares the CPU equally among sessions (autogroups). With a session for each server, three deployments would
    /// leave a twentieth of the machine to all other tests and their clusters.
    fn write_setsid(&self) {
        fs::create_dir_all(&Disk::real(), self.path("bin")).expect("a directory");
        self.write("bin/setsid", "#!/bin/sh\nexec \"$@\"\n");
        chmod(self.path("bin/setsid"), Mode::RWXU).expect("an executable file");
    }

    fn hosts(&self) -> String {
        let line = |role: &str, port: u16| {
            format!("{}:{port} {}\n", self.ip, self.path(&format!("{role}{port}")).display())
        };
        let nameservers: String = (6527..6530).map(|port| line("nameserver", port)).collect();
        let tablets: String = (9527..9530).map(|port| line("tablet", port)).collect();
        format!("# mine\n[nameserver]\n{nameservers}\n[tablet] # all of them\n{tablets}")
    }

    pub(crate) fn endpoint(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    pub(crate) fn command(&self, name: &str) -> Command {
        self.program(&script(name))
    }

    /// Returns a command in whose environment the scripts find this deployment.
    pub(crate) fn program(&self, path: &Path) -> Command {
        let inherited_path = std::env::var("PATH").expect("PATH is set");
        let mut command = Command::new(path);
        command
            .env("PATH", format!("{}:{inherited_path}", self.path("bin").display()))
            .env("stela_env", self.path("env.sh"))
            .env("openmldb_bin_path", self.path("stela"))
            .env("stela_hosts", self.path("hosts"))
            .env("stela_conf", self.root.path())
            .env_remove("zk_cluster")
            .env("zk_root_path", "/scripts")
            .env("TMPDIR", self.root.path())
            .stdin(Stdio::null());
        command
    }

    fn run(&self, name: &str, args: &[&str]) -> ScriptOutput {
        run_and_capture(self.command(name).args(args))
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub(crate) fn run_ok(&self, name: &str, args: &[&str]) -> String {
        let output = self.run(name, args);
        assert_eq!(output.status, Some(0), "{name} {args:?}");
        output.out
    }

    /// Asserts that a script exits with status 1 and prints all of `words` to standard error.
    fn assert_fails(&self, command: &mut Command, words: &[&str]) {
        let output = run_and_capture(command);
        assert_eq!(output.status, Some(1));
        assert!(words.iter().all(|word| output.err.contains(word)), "{words:?}: {}", output.err);
    }

    pub(crate) fn run_ns_client(&self, words: &str) -> String {
        let mut command = Command::new(self.path("stela"));
        command.args(["--role=ns_client", "--interactive=false", "--database=db"]);
        command.arg(format!("--zk_cluster={}", self.endpoint(6528)));
        run_and_capture(command.arg(format!("--cmd={words}"))).out
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        // Stop any servers that a failed test left running. It is not an error if there are none.
        let _ = self.command("stop-all.sh").env("stela_patience", "10").output();
    }
}

#[test]
fn a_cluster_is_started_stopped_and_recovered() {
    let deployment = Deployment::new();
    // Simulate a hosts file that was saved on Windows, and newly formatted volumes.
    deployment.write("hosts", &format!("\u{feff}{}", deployment.hosts().replace('\n', "\r\n")));
    for server in ["nameserver6527", "tablet9527"] {
        fs::create_dir_all(&Disk::real(), deployment.path(server).join("lost+found")).unwrap();
    }

    let out = deployment.run_ok("start-all.sh", &[]);
    assert_eq!(out.matches(" is ready").count(), 6);
    assert!(out.contains("recoverdata") && out.contains("kDone"));
    let pid = fs::read_to_string(deployment.path("tablet9527.pid")).unwrap();
    assert!(pid.trim_end().parse::<u32>().is_ok(), "{pid}");

    deployment.write("hosts", &deployment.hosts());
    assert_eq!(deployment.run_ok("start-all.sh", &[]).matches("runs already").count(), 6);

    assert!(deployment.run_ns_client("createdb db").contains("ok"));
    assert!(deployment.run_ns_client("create t 0 4 3").contains("ok"));
    assert!(deployment.run_ns_client("put t k 1 v").contains("Put ok"));

    // A recovery that has to wait continues after the script was interrupted.
    let tablet = deployment.endpoint(9528);
    deployment.run_ok("stop-all.sh", &[&tablet]);
    let mut recovery = deployment.command("recoverdata.sh");
    let mut recovery = recovery.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(recovery.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("not in sync")), "the recovery had nothing to wait for");
    kill_process(Pid::from_child(&recovery), Signal::TERM).unwrap();
    assert!(lines.any(|line| line.contains(" ops show ") && line.contains(" --wait ")));
    assert_eq!(recovery.wait().unwrap().code(), Some(130));

    // Simulate a log rotation, which removes the servers' startup messages.
    for port in 6527..6530 {
        deployment.write(&format!("nameserver{port}.log"), "");
    }
    deployment.run_ok("start-all.sh", &[&tablet]);
    assert!(deployment.run_ok("recoverdata.sh", &[]).contains("kDone"));
    assert_eq!(deployment.run_ns_client("showtable t").matches(" yes ").count(), 12);

    assert_eq!(deployment.run_ok("stop-all.sh", &[]).matches(" is stopped").count(), 6);
    assert_eq!(deployment.run_ok("stop-all.sh", &[]).matches(" does not run").count(), 6);

    // During `exec`, a process briefly has no command line, but must still count as running.
    deployment.write_wrapper(
        "[ \"${n:=0}\" -ge 200 ] || { export n=$((n + 1)); exec \"$0\" \"$@\"; }\nunset n",
    );
    deployment.run_ok("start-all.sh", &[]);
    deployment.write_wrapper("");
    assert!(deployment.run_ns_client("get t k 1").contains("value :v"));
    deployment.run_ok("stop-all.sh", &[]);
}

#[test]
fn errors_state_the_problem_and_the_remedy() {
    let deployment = Deployment::new();
    let [start, stop, recover] = ["start-all.sh", "stop-all.sh", "recoverdata.sh"]
        .map(|name| move |deployment: &Deployment| deployment.command(name));

    // Problems with the binary.
    let unset = "openmldb_bin_path";
    deployment.assert_fails(
        recover(&deployment).env(unset, ""),
        &["openmldb_bin_path is empty", "env.sh"],
    );
    deployment.assert_fails(
        start(&deployment).env(unset, "/no/stela"),
        &["no program /no/stela", "env.sh"],
    );
    deployment.assert_fails(start(&deployment).env(unset, "/bin/ls"), &["is not Stela"]);
    deployment.assert_fails(
        deployment.command("drills/manual-failover.sh").env(unset, "/no/stela"),
        &["no program"],
    );

    // Problems with the cluster.
    deployment
        .assert_fails(&mut recover(&deployment), &["no nameserver", "start-all.sh starts it"]);
    deployment
        .assert_fails(recover(&deployment).env("zk_cluster", "127.0.0.1:1"), &["127.0.0.1:1"]);
    deployment.assert_fails(
        start(&deployment).env("zk_cluster", "127.0.0.1:1"),
        &["zk_cluster is 127.0.0.1:1"],
    );
    deployment.assert_fails(start(&deployment).arg("1.1.1.1:1"), &["no server 1.1.1.1:1"]);

    // Problems with the hosts file.
    deployment.assert_fails(
        stop(&deployment).env("stela_hosts", "/no/hosts"),
        &["cannot read", "/no/hosts"],
    );
    for (text, word) in [
        ("1.1.1.1:1 /x", "line 1: this server is in no section"),
        ("[tablets]", "no section [tablets]"),
        ("[tablet]\nhere:1 /x", "line 2: here:1 is not ip:port"),
        ("[tablet]\n1.1.1.1:70000 /x", "below 65536"),
        ("[tablet]\n1.1.1.1:1", "one directory"),
        ("[tablet]\n1.1.1.1:1 x", "absolute path"),
        ("[tablet]\n1.1.1.1:1 /x y", "without spaces"),
        ("[tablet]\n1.1.1.1:1 /x\n1.1.1.1:1 /y", "line 3: 1.1.1.1:1 is listed twice"),
        ("[tablet]\n1.1.1.1:1 /x\n1.1.1.1:2 /x/", "/x already belongs to 1.1.1.1:1"),
        ("[tablet]\n1.1.1.1:1 /x", "names no nameserver"),
        ("[nameserver]\n1.1.1.1:1 /x", "names no tablet"),
    ] {
        deployment.write("hosts", text);
        deployment.assert_fails(&mut start(&deployment), &[word]);
    }
    deployment.write("hosts", &deployment.hosts());

    // The directory of a nameserver that the others wait for contains an unrelated file.
    let foreign = deployment.path("nameserver6528");
    fs::create_dir_all(&Disk::real(), &foreign).unwrap();
    fs::write(foreign.join("letter"), b"x").unwrap();
    deployment.assert_fails(
        &mut start(&deployment),
        &["is not empty and not a nameserver's", "start again"],
    );
    fs::remove_dir_all(&foreign).unwrap();

    // Another process uses a port: the other servers run, and the same command completes the start when the port is free.
    let taken = TcpListener::bind(deployment.endpoint(9529)).unwrap();
    deployment
        .assert_fails(&mut start(&deployment), &["9529: did not start", "Address already in use"]);
    deployment.assert_fails(&mut stop(&deployment), &["9529: was not started by start-all.sh"]);
    drop(taken);
    deployment.run_ok("start-all.sh", &[]);
    deployment.run_ok("stop-all.sh", &[]);

    // The tablets have data, but all nameservers have lost theirs. The script must not bootstrap a second cluster.
    for port in 6527..6530 {
        fs::remove_dir_all(deployment.path(&format!("nameserver{port}"))).unwrap();
    }
    deployment.assert_fails(&mut start(&deployment), &["all empty, but tablets have data"]);
}

#[test]
fn debug_symbols_are_split_into_a_separate_file() {
    let root = tempfile::tempdir().unwrap();
    let program = root.path().join("stela");
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_stela-tests")).arg(&program).status();
    assert!(copied.unwrap().success());

    let size = || std::fs::metadata(&program).unwrap().len();
    let before = size();
    let split = || run_and_capture(Command::new(script("split-symbols.sh")).arg(&program));
    assert_eq!(split().status, Some(0));
    let symbols = std::fs::metadata(root.path().join("stela.debug")).unwrap().len();
    assert!(size() < before && symbols > 0);

    // A second split must leave the symbols intact.
    let again = split();
    assert!(again.status == Some(0) && again.err.contains("already"), "{}", again.err);
    assert_eq!(std::fs::metadata(root.path().join("stela.debug")).unwrap().len(), symbols);
    assert_eq!(run_and_capture(Command::new(&program).arg("--help")).status, Some(0));
}
