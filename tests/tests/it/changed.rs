//! Tests which tiers `.ci/run changed` chooses.

#![allow(clippy::unwrap_used)] // a helper that cannot prepare its repository fails its test

use std::path::Path;
use std::process::{Command, Output};

use stela_common::fs::{self, Disk};

const ALL_TIERS: [&str; 5] = ["default", "drills", "clients", "sql", "packages"];

/// A repository with the real scripts of `.ci/run`, whose tiers only print their names.
struct Repository(tempfile::TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Self(tempfile::tempdir().unwrap());
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let scripts = ".ci/{run,affected,changed.sh,lib.sh} tests/in-memory.sh";
        repository
            .succeed(&format!("cd '{}' && cp --parents {scripts} \"$OLDPWD\"", root.display()));
        for tier in ALL_TIERS {
            repository.write(
                &format!(".ci/{tier}.sh"),
                &format!("echo ran {tier}; [ ! -e .git/{tier} ]"),
            );
        }

        repository.write("tablet/src/lib.rs", "committed");
        repository.succeed("git init --quiet && git add . && git commit --quiet --message base");
        repository
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(&Disk::real(), path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn run(&self, script: &str) -> Output {
        let mut command = Command::new("bash");
        command.args(["-c", script]).current_dir(self.0.path());
        // A Git hook that runs the tests sets variables that name the real repository.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        for role in ["AUTHOR", "COMMITTER"] {
            command.env(format!("GIT_{role}_NAME"), "test");
            command.env(format!("GIT_{role}_EMAIL"), "test@example.com");
        }
        command.output().unwrap()
    }

    fn succeed(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

fn tiers_that_ran(output: &str) -> Vec<&str> {
    output.lines().filter_map(|line| line.strip_prefix("ran ")).collect()
}

#[test]
fn a_path_selects_its_tiers() {
    let cases: [(&str, &[&str]); 11] = [
        ("docs/operate/backup.md", &["default"]),
        ("meta/state/tests/split.rs", &["default"]),
        ("meta/src/raft/mod.rs", &["default", "drills"]),
        ("cli/sql/tests/test_clients.py", &["default", "sql"]),
        ("deploy/helm/tests/scripts.py", &["default", "packages"]),
        ("proto/proto/tablet.proto", &["default", "drills", "clients", "sql"]),
        ("cli/openmldb/tests/data/table", &["default", "drills"]),
        ("client/java/released/manual/java.java-client.txt", &["default", "clients"]),
        ("cli/src/ns/commands.rs", &ALL_TIERS),
        ("Cargo.lock", &ALL_TIERS),
        ("a new folder/größe.rs", &ALL_TIERS),
    ];
    for (path, expected) in cases {
        let repository = Repository::new();
        repository.write(path, "new");

        let output = repository.succeed(".ci/run changed HEAD");
        assert_eq!(tiers_that_ran(&output), expected, "{path}");
        assert!(output.contains(&format!("Chosen: default, because of {path}")), "{output}");
    }
}

#[test]
fn a_committed_move_counts_under_its_former_path() {
    let repository = Repository::new();
    repository.succeed("git mv tablet/src/lib.rs notes.md && git commit --quiet --message move");

    assert_eq!(tiers_that_ran(&repository.succeed(".ci/run changed HEAD")), [""; 0]);
    let output = repository.succeed(".ci/run changed HEAD~1");
    assert_eq!(tiers_that_ran(&output), ["default", "drills"]);
}

#[test]
fn pushed_changes_of_a_topic_branch_count() {
    let repository = Repository::new();
    repository.succeed(
        "git clone --quiet --bare . .git/remote && git remote add --fetch origin .git/remote &&
        git remote set-head origin --auto && git switch --quiet --create topic",
    );
    repository.write("tablet/src/lib.rs", "changed");
    repository
        .succeed("git commit --quiet --all --message topic && git push --quiet -u origin topic");

    assert_eq!(tiers_that_ran(&repository.succeed(".ci/run changed")), ["default", "drills"]);
}

#[test]
fn a_failed_tier_fails_the_run_but_hides_no_other() {
    let repository = Repository::new();
    repository.write("tablet/src/lib.rs", "changed");
    repository.write(".git/default", "");

    let output = repository.run(".ci/run changed HEAD");
    assert!(!output.status.success());
    assert_eq!(tiers_that_ran(&String::from_utf8_lossy(&output.stdout)), ["default", "drills"]);
}

#[test]
fn a_missing_base_is_an_error() {
    let repository = Repository::new();
    for script in [".ci/run changed", ".ci/run changed none", ".ci/run changed --octopus"] {
        let output = repository.run(script);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("name the commit"), "{output:?}");
    }
}
