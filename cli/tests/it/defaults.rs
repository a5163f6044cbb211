//! The defaults of databases for their new tables.

use serde_json::{Value, json};
use stela_common::fs;

use crate::process::pipe;
use crate::settings::cluster::{Cluster, rows, wait_until};
use crate::settings::http::Request;

/// Starts a cluster whose database `db` has defaults.
fn cluster_with_defaults() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.command("createdb db");
    cluster.stela(&["defaults", "set", "db", "ttl_minutes=60", "partitions=2", "ack=leader"]);
    cluster
}

fn defaults_of(cluster: &Cluster, db: &str) -> Value {
    cluster.try_http("GET", &format!("/dbs/{db}"), "").1["defaults"].clone()
}

/// Returns the age limit, the number of partitions and the option `ack` of a table in `db`.
fn settings_of(cluster: &Cluster, name: &str) -> Value {
    let response = cluster.http("GET", &format!("/dbs/db/tables/{name}"), "");
    let table = &response["table"];
    json!([table["column_key"][0]["ttl"]["abs_ttl"], table["partition_num"], table["ack"]])
}

#[test]
fn defaults_are_changed_and_shown_by_the_cli_and_over_http() {
    let cluster = cluster_with_defaults();
    cluster.http("PATCH", "/dbs/db", r#"{"defaults": {"ack": null, "partitions": 4}}"#);
    assert_eq!(defaults_of(&cluster, "db"), json!({"partitions": 4, "ttl_minutes": 60}));

    cluster.stela(&["defaults", "set", "db", "ttl_minutes="]);
    let shown = rows(&cluster.stela(&["defaults", "show", "db"]));
    assert_eq!(shown, [json!({"name": "partitions", "value": 4})]);

    assert_eq!(cluster.try_http("PATCH", "/dbs/db", r#"{"defaults": {"replace": "time"}}"#).0, 400);
    assert_eq!(cluster.try_http("GET", "/dbs/none", "").0, 404);
}

#[test]
fn every_interface_inherits_only_what_it_omits() {
    let cluster = cluster_with_defaults();
    let file = cluster.root().join("definition");
    fs::write(&file, "name: 'file' partition_num: 3").unwrap();
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let explicit = r#"{"name": "explicit", "ttl_minutes": 0, "partitions": 8, "ack": "all"}"#;
    let statements = "CREATE TABLE db.plain (a string);\nCREATE TABLE db.kept (a string, INDEX(KEY=a, TTL=0m));\n";

    cluster.http("POST", "/dbs/db/tables", r#"{"name": "http"}"#);
    cluster.http("POST", "/dbs/db/tables", explicit);
    cluster.command_in_db("create shell 0 1 1");
    cluster.command_in_db(&format!("create {}", file.display()));
    assert_eq!(pipe(&["sql-client", "--strict_exit", &nameservers], statements).status, 0);

    for (table, expected) in [
        ("http", json!([60, 2, "leader"])),
        ("explicit", json!([0, 8, "all"])),
        ("shell", json!([0, 1, "leader"])),
        ("file", json!([60, 3, "leader"])),
        ("plain", json!([60, 2, "leader"])),
        ("kept", json!([0, 2, "leader"])),
    ] {
        assert_eq!(settings_of(&cluster, table), expected, "{table}");
    }
}

#[test]
fn a_restore_copies_the_defaults_without_applying_them() {
    let source = cluster_with_defaults();
    source.command_in_db("create t 0 1 1 ack=all");
    let directory = tempfile::tempdir().unwrap();
    let location = directory.path().display().to_string();
    source.stela(&["backup", "create", "--to", &location]);

    let target = Cluster::start(1);
    target.stela(&["restore", "--from", &location]);
    assert_eq!(defaults_of(&target, "db"), defaults_of(&source, "db"));
    assert_eq!(settings_of(&target, "t"), json!([0, 1, "all"]));
}

#[test]
fn a_standby_follows_the_defaults_of_its_primary() {
    let primary = cluster_with_defaults();
    let standby = primary.start_standby();
    wait_until("the standby has the defaults", || defaults_of(&standby, "db")["partitions"] == 2);
    assert_ne!(standby.try_stela(&["defaults", "set", "db", "partitions=3"]).status, 0);

    primary.stela(&["defaults", "set", "db", "ttl_minutes=", "partitions=", "ack="]);
    wait_until("the standby has no defaults", || defaults_of(&standby, "db") == json!({}));
}

#[test]
fn influxql_creates_a_database_with_a_ttl_and_lists_it() {
    let cluster = Cluster::start(1);
    let create = "/query?q=CREATE+DATABASE+%22db%22";
    assert_eq!(cluster.try_http("GET", create, "").0, 400);
    for clauses in ["+WITH+DURATION+1d", "+WITH+DURATION+24h+REPLICATION+1", ""] {
        cluster.http("POST", &format!("{create}{clauses}"), "");
    }
    let (status, conflict) = cluster.try_http("POST", &format!("{create}+WITH+DURATION+1h"), "");
    assert!(status == 400 && conflict.to_string().contains("stela defaults set"), "{conflict}");

    Request::send(&cluster.nameserver_endpoint(), "POST", "/write?db=db", "cpu usage=1")
        .expect_ok();
    assert_eq!(settings_of(&cluster, "cpu")[0], 1440);

    let series = json!({"name": "databases", "columns": ["name"], "values": [["db"]]});
    let expected = json!({"results": [{"statement_id": 0, "series": [series]}]});
    assert_eq!(cluster.http("GET", "/query?q=SHOW+DATABASES", ""), expected);
    assert_eq!(cluster.http("POST", "/query", "q=show databases"), expected);
}
