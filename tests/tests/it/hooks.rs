//! `stela drill` and `stela cluster restart` on a cluster that `start-all.sh` has started, with hooks that misbehave.

use rustix::fs::{Mode, chmod};
use serde_json::Value;
use stela_common::fs;

use super::scripts::{Deployment, ScriptOutput, run_and_capture, script};

/// A running cluster with a table of the operator's own.
struct Site(Deployment);

impl Site {
    fn start() -> Self {
        let site = Self(Deployment::new());
        site.0.run_ok("start-all.sh", &[]);
        for command in ["createdb db", "create own 0 3 3", "put own roof 1 21.5"] {
            assert!(site.0.run_ns_client(command).ends_with("ok\n"), "{command}");
        }

        stela_test_support::until("format level 6 is active", || {
            site.stela("cluster level").out.contains("format level 6 is in force")
        });
        site.set_hook("");
        site
    }

    /// Installs a hook that runs a line of shell before the shipped one. Its parent process is the drill.
    fn set_hook(&self, first: &str) {
        let calls = self.0.path("calls");
        let shipped = script("hooks/scripts");
        let text = format!(
            "#!/bin/bash\necho \"$*\" >>'{}'\n{first}\nexec '{}' \"$@\"\n",
            calls.display(),
            shipped.display()
        );
        self.0.write("hook", &text);
        self.0.write("calls", "");
        chmod(self.0.path("hook"), Mode::RWXU).expect("an executable file");
    }

    fn hook_calls(&self) -> String {
        fs::read_to_string(self.0.path("calls")).expect("the log of the hook")
    }

    fn stela(&self, line: &str) -> ScriptOutput {
        let mut command = self.0.program(&self.0.path("stela"));
        let nameservers = [6527, 6528, 6529].map(|port| self.0.endpoint(port)).join(",");
        command.args(line.split(' ')).args(["--nameservers", &nameservers]);
        run_and_capture(command.current_dir(self.0.path("")))
    }

    fn drill(&self, line: &str) -> ScriptOutput {
        self.stela(&format!("drill {line} --cluster=scripts --hook=hook --downtime=100ms"))
    }

    /// Asserts that the cluster is fully replicated, and has only its own table and this value of `auto_failover`.
    #[track_caller]
    fn assert_intact(&self, auto_failover: &str) {
        assert!(self.0.run_ns_client("confget auto_failover").contains(auto_failover));
        assert!(!self.stela("table list").out.contains("stela_drill"));
        assert!(!self.stela("doctor").out.contains("drill cleanup"));
        assert!(self.0.run_ns_client("get own roof 1").contains("21.5"));
        assert_eq!(self.drill("rolling-restart --dry-run").status, Some(0));
    }
}

#[track_caller]
fn assert_ends(output: &ScriptOutput, status: i32, text: &str) {
    assert_eq!(output.status, Some(status));
    assert!(output.out.contains(text) || output.err.contains(text), "{text}");
}

#[test]
fn a_drill_starts_only_when_it_is_safe_and_records_its_verdict() {
    let site = Site::start();
    let tablet = site.0.endpoint(9528);
    assert_ends(&site.drill("kill-tablet --dry-run"), 0, &format!("2. kill tablet {tablet}"));
    assert_ends(&site.drill("kill-tablet"), 2, "give --yes");
    assert_ends(&site.drill("kill-all --yes"), 2, "give --allow-outage");
    assert_ends(&site.stela("drill kill-tablet --cluster=other --hook=hook --yes"), 2, "scripts");

    site.0.run_ok("stop-all.sh", &[&tablet]);
    assert_ends(&site.drill("kill-nameserver --yes"), 2, "is not ready");
    assert_eq!(site.hook_calls(), "");
    site.0.run_ok("start-all.sh", &[]);

    // The hook tries a second drill while the first one is running.
    let second = format!(
        "./stela drill kill-tablet --nameservers={} --cluster=scripts --hook=/bin/false --yes >second",
        site.0.endpoint(6527)
    );
    site.set_hook(&format!("[ $1 != kill ] || {second}"));
    let output = site.drill(&format!("kill-tablet --servers={tablet} --yes"));
    assert_ends(&output, 0, "1 other table serves reads");
    assert_eq!(site.hook_calls(), format!("kill tablet {tablet}\nstart tablet {tablet}\n"));
    let second = fs::read_to_string(site.0.path("second")).unwrap();
    assert!(second.contains("drill kill-tablet is running"), "{second}");

    assert_ends(&site.stela("cluster timeline --kind=drill"), 0, "drill kill-tablet passed");
    site.assert_intact("true");
}

#[test]
fn a_drill_fails_if_a_hook_does_nothing_or_a_row_is_lost() {
    let site = Site::start();
    let drill = format!("kill-tablet --servers={} --yes", site.0.endpoint(9527));

    site.set_hook("exit 0");
    assert_ends(&site.drill(&drill), 1, "is still running, although the hook");
    site.set_hook(
        "[ $1 = kill ] && signal=STOP || signal=CONT; kill -$signal $(<tablet9527.pid); exit",
    );
    assert_ends(&site.drill(&drill), 1, "is the same process as before");
    site.set_hook("echo no access; exit 7");
    assert_ends(&site.drill(&drill), 2, "printed: no access");

    site.set_hook("[ $1 != start ] || exit 0");
    assert_ends(&site.drill(&format!("{drill} --step-timeout=15s")), 1, "has not returned");
    assert_ends(&site.stela("drill cleanup"), 1, "start it, or give --hook");
    site.set_hook("");
    assert_ends(&site.drill("cleanup"), 0, "all of its changes are undone");
    site.assert_intact("true");

    site.set_hook("[ $1 != start ] || rm -rf tablet9527");
    let single = "--replicas=1 --allow-single-replica --step-timeout=15s --output=json";
    let output = site.drill(&format!("{drill} {single}"));
    let report: Value = serde_json::from_str(&output.out).unwrap();
    assert_ends(&output, 1, "acknowledged rows are lost");
    assert!(report["rows_lost"].as_u64().unwrap() > 0);
    stela_test_support::until("the drills' tables are purged", || {
        !site.stela("ns-client --cmd=showdropped").out.contains("stela_drill")
    });
}

#[test]
fn an_interrupted_drill_leaves_the_cluster_as_it_was() {
    let site = Site::start();
    let restart = format!("rolling-restart --servers={} --yes", site.0.endpoint(9527));
    let failover = "manual-failover --allow-outage --yes";
    for (drill, action) in [
        (&*restart, "stop"),
        (failover, "kill"),
        (failover, "start"),
        ("kill-all --allow-outage --yes", "kill"),
    ] {
        // A second signal would abort the cleanup.
        site.set_hook(&format!("[ $1 != {action} ] || ! mkdir signalled || kill -INT $PPID"));
        assert_ends(&site.drill(drill), 2, "it was interrupted");
        site.assert_intact("true");
        fs::remove_dir_all(site.0.path("signalled")).unwrap();
    }

    site.set_hook("[ $1 != kill ] || kill -KILL $PPID");
    assert_eq!(site.drill(failover).status, None);
    stela_test_support::until("the doctor reports the killed drill", || {
        site.stela("doctor").out.contains("auto_failover is turned off")
    });
    assert_ends(&site.drill(&restart), 2, "run stela drill cleanup");
    assert_ends(&site.drill("cleanup"), 0, "all of its changes are undone");
    site.assert_intact("true");
}

#[test]
fn a_killed_rolling_restart_can_be_repeated_without_auto_failover() {
    let site = Site::start();
    site.0.run_ns_client("confset auto_failover false");
    let leaders = || {
        let table = site.0.run_ns_client("showtable own");
        let rows = table.lines().map(|line| line.split_whitespace().take(5).collect::<Vec<_>>());
        rows.filter(|row| row.get(4) == Some(&"leader"))
            .map(|row| row.join(" "))
            .collect::<Vec<_>>()
    };
    let before = leaders();
    assert_eq!(before.len(), 3);

    assert_eq!(site.stela("table set db/own min_insync=3").status, Some(0));
    assert_ends(&site.stela("cluster restart --hook=hook --dry-run"), 1, "lower its min_insync");
    assert_eq!(site.stela("table set db/own min_insync=2").status, Some(0));

    let tablet = site.0.endpoint(9527);
    site.set_hook("[[ $* != 'start tablet '* ]] || { kill -KILL $PPID; exit; }");
    assert_eq!(site.stela("cluster restart --hook=hook --yes").status, None);

    site.set_hook("");
    assert_ends(&site.stela("cluster restart --hook=hook --yes"), 0, "6 servers restarted");
    let calls = site.hook_calls();
    assert!(calls.starts_with(&format!("start tablet {tablet}\nstop nameserver")), "{calls}");
    assert_eq!(calls.lines().count(), 13);
    assert_eq!(leaders(), before);
    site.assert_intact("false");
}
