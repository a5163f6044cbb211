//! Imports realistic files, each with a command line that a user would type. The cases are listed in
//! `tests/files/import/shapes.txt`.

use std::path::Path;
use stela_common::fs;

use chrono::DateTime;
use serde_json::{Map, Value};

use crate::process::run;
use crate::settings::cluster::Cluster;

/// Formats a timestamp given in milliseconds since the Unix epoch.
fn format_time(value: &Value) -> String {
    let time = DateTime::from_timestamp_millis(value.as_i64().unwrap()).unwrap();
    time.format("%Y-%m-%d %H:%M:%S%.f").to_string()
}

/// Formats and sorts the rows of a table. The columns of each row are ordered by name.
fn rows(json: &str) -> Vec<String> {
    let rows: Vec<Map<String, Value>> = serde_json::from_str(json).unwrap();
    let cell = |(name, value): (&String, &Value)| match value {
        Value::String(text) => format!("{name} {text}"),
        value if name == "ts" => format!("{name} {}", format_time(value)),
        value => format!("{name} {value}"),
    };
    let row = |row: &Map<String, Value>| {
        row.iter().filter(|(name, _)| *name != "#").map(cell).collect::<Vec<_>>().join(", ")
    };
    let mut rows: Vec<String> = rows.iter().map(row).collect();
    rows.sort();
    rows
}

#[test]
fn realistic_files_are_imported() {
    let cluster = Cluster::start(1);
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files/import");
    let shapes = fs::read_to_string(files.join("shapes.txt")).unwrap();
    assert_eq!(cluster.run_command("createdb db", &[]).status, 0);
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());

    let mut count = 0;
    for shape in shapes.split("\n= ").skip(1) {
        let mut lines = shape.lines().filter(|line| !line.is_empty());
        let name = lines.next().unwrap().split(':').next().unwrap();
        let create = lines.next().unwrap();
        let created = cluster.run_command(create, &["--database=db"]);
        assert!(created.out.contains("Create table ok"), "{name}: {created:?}");

        // Run the command through a shell, so that quoting works as it does for users.
        let flags = lines.next().unwrap().strip_prefix("import").unwrap();
        let file = files.join(name);
        let line = format!(r#""$0" import {nameservers} --db db --table t {flags} "$1""#);
        let output = std::process::Command::new("sh")
            .args(["-c", &line, env!("CARGO_BIN_EXE_stela")])
            .arg(&file)
            .output()
            .unwrap();

        let report = String::from_utf8(output.stdout).unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        let summary = lines.next().unwrap().replace(" stored", " stored in db.t");
        assert!(report.starts_with(&format!("{summary},")), "{name}: {report}{errors}");

        let shown = cluster.run_command("preview t 100", &["--database=db", "--output=json"]);
        let mut want: Vec<&str> = lines.collect();
        want.sort_unstable();
        assert_eq!(rows(&shown.out), want, "{name}: {errors}");

        assert!(cluster.run_command("drop t", &["--database=db"]).out.contains("drop ok"));
        count += 1;
    }
    assert!(count >= 40);

    let help = run(&["import", "--help"]);
    assert!(help.out.contains("--dry-run"));
}

#[test]
fn rows_with_the_current_time_are_all_kept_under_either_form_of_the_table_name() {
    let cluster = Cluster::start(1);
    cluster.command("createdb db");
    cluster.command_in_db("create t 0 1 1 replace=time");
    let file = cluster.root().join("untimed.csv");
    fs::write(&file, format!("key,value\n{}", "k,v\n".repeat(20))).unwrap();

    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    for (table, rows) in [("--table=db/t", 20), ("--table=db.t", 40)] {
        let imported = run(&["import", &nameservers, table, "--time-now", file.to_str().unwrap()]);
        assert_eq!(imported.status, 0, "{imported:?}");
        let exported = run(&["export", &nameservers, table, "--to=-"]);
        assert_eq!(exported.out.lines().count(), 1 + rows, "{exported:?}");
    }
}
