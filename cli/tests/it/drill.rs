//! `stela drill` on its temporary cluster. `tests/tests/it/hooks.rs` drills an existing one.

use serde_json::Value;
use stela_common::fs;
use stela_test_support::slots::{self, Demand};

use crate::process::{run, stela};

#[test]
fn a_drill_ignores_the_environment_and_reports_its_steps() {
    slots::reserve(Demand::TimedCluster);
    let root = tempfile::tempdir().unwrap();
    let page = root.path().join("report.html");
    let mut command = stela(&["drill", "kill-tablet", "--down=2", "--min-insync=majority"]);
    command.args(["--downtime=100ms", "--output=json", "--report"]).arg(&page);
    command.env("TMPDIR", root.path());
    for (name, value) in [
        ("STELA_NAMESERVERS", "127.0.0.1:1"),
        ("STELA_CLUSTER", "other"),
        ("STELA_HOOK", "/bin/false"),
        ("STELA_TOKEN_FILE", "/nonexistent"),
        ("STELA_YES", "true"),
        ("STELA_LISTEN", "127.0.0.1:1"),
    ] {
        command.env(name, value);
    }

    let output = command.output().unwrap();
    let progress = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{progress}");
    assert!(progress.contains("4 partitions have fewer replicas than min_insync"), "{progress}");

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["verdict"], &report["rows_lost"]), (&"passed".into(), &0.into()));
    assert_eq!(report["table"]["min_insync"], 2);
    assert!(report["steps"][0]["rows_checked"].as_u64().unwrap() > 0, "{report}");
    assert!(report["events"].to_string().contains("tablet went offline"), "{report}");

    let html = fs::read_to_string(&page).unwrap();
    assert!(html.contains("<h1>Drill kill-tablet passed</h1>") && html.contains("<svg"), "{html}");
    assert_eq!(fs::read_dir(root.path()).unwrap(), [page]);
}

#[test]
fn a_limit_fails_a_drill() {
    slots::reserve(Demand::Cluster);
    let root = tempfile::tempdir().unwrap();
    let mut command = stela(&["drill", "kill-all", "--nameserver-count=1", "--tablet-count=1"]);
    command.args(["--downtime=100ms", "--max-pause=1ms"]).env("TMPDIR", root.path());

    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let verdict = text.lines().last().unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(
        verdict.starts_with("FAIL kill-all: ")
            && verdict.contains("--max-pause is 1ms; the leaders returned all"),
        "{text}"
    );
}

#[test]
fn a_drill_that_cannot_run_says_why() {
    slots::reserve(Demand::Cluster);
    for (line, remedy) in [
        ("kill-all --nameservers=127.0.0.1:1", "its name in --cluster"),
        ("kill-all --nameservers=127.0.0.1:1 --cluster=c --hook=/etc/passwd", "chmod +x"),
        ("kill-all --nameservers=127.0.0.1:1 --secure", "cannot be used with"),
        ("kill-all --hook=/bin/true", "--nameservers"),
        ("kill-all --down=2", "only to kill-tablet"),
        ("kill-all --max-pause=5", "with its unit"),
        ("kill-all --report=/nonexistent/report.html", "cannot write --report"),
        ("kill-all --report=/nonexistent/report.html --dry-run", "cannot write --report"),
        ("kill-all --set=unknown=1 --dry-run", "cannot apply --set unknown=1"),
        ("rolling-restart --min-insync=3", "must be below 3"),
        ("kill-tablet --tablet-count=1", "--allow-single-replica"),
        ("kill-tablet --replicas=4", "at most 3"),
        ("kill-tablet --set=auto_failover=false", "run manual-failover"),
    ] {
        let words: Vec<&str> = ["drill"].into_iter().chain(line.split(' ')).collect();
        let outcome = run(&words);
        let has_remedy = outcome.out.contains(remedy) || outcome.err.contains(remedy);
        assert!(outcome.status == 2 && has_remedy, "{line}: {outcome:?}");
    }
}
