//! Tests of the SQL shell against a running cluster.

use std::io::Write as _;
use std::process::Stdio;

use serde_json::json;

use crate::process::{Outcome, pipe, stela, wait_for_exit};
use crate::settings::cluster::Cluster;

/// Table definitions in the forms that OpenMLDB documents, each with a fragment of the expected `SHOW CREATE TABLE`
/// output.
const DEFINITIONS: [(&str, &str); 21] = [
    (
        "CREATE TABLE t (city STRING)",
        "`city` varchar, INDEX (KEY=`city`, TTL_TYPE=ABSOLUTE, TTL=0m) ) OPTIONS (PARTITIONNUM=8, REPLICANUM=1,",
    ),
    ("CREATE TABLE depot.t (load double, bay int32)", "INDEX (KEY=`bay`,"),
    (
        "create table if not exists t (bay string NOT NULL, n int)",
        "`bay` varchar NOT NULL, `n` int,",
    ),
    (
        "CREATE TABLE t (bay STRING DEFAULT 'a;b' NOT NULL, w float default cast(-1.5 as float))",
        "`bay` varchar NOT NULL, `w` float,",
    ),
    (
        "CREATE TABLE t (a bool, b int16, c smallint, d int64, e bigint, f date, g varchar(20), h timestamp)",
        "`a` bool, `b` smallInt, `c` smallInt, `d` bigInt, `e` bigInt, `f` date, `g` varchar, `h` timestamp,",
    ),
    ("CREATE TABLE t (a string, n int, INDEX(KEY=n))", "INDEX (KEY=`n`, TTL_TYPE"),
    ("CREATE TABLE t (a string, n int, INDEX(KEY=(a, n)))", "KEY=(`a`,`n`),"),
    ("CREATE TABLE t (a string, at timestamp, INDEX(KEY=a, TS=at))", "KEY=`a`, TS=`at`,"),
    (
        "CREATE TABLE t (a string, at timestamp, INDEX(KEY=a, TS=at, TTL_TYPE=absolute, TTL=14d))",
        "ABSOLUTE, TTL=20160m)",
    ),
    (
        "CREATE TABLE t (a string, at timestamp, index(ttl=12h, ts=at, key=a))",
        "ABSOLUTE, TTL=720m)",
    ),
    (
        "CREATE TABLE t (a string, at bigint, INDEX(KEY=a, TS=at, TTL_TYPE=latest, TTL=5000))",
        "LATEST, TTL=5000)",
    ),
    (
        "CREATE TABLE t (a string, at timestamp, INDEX(KEY=a, TS=at, TTL_TYPE=absandlat, TTL=(2d,7)))",
        "ABSANDLAT, TTL=(2880m, 7))",
    ),
    (
        "CREATE TABLE t (a string, at timestamp, INDEX(KEY=a, TS=at, TTL=(100m, 3), TTL_TYPE=ABSORLAT))",
        "ABSORLAT, TTL=(100m, 3))",
    ),
    (
        "CREATE TABLE t (a string, n int, at timestamp, INDEX(KEY=a, TS=at), INDEX(KEY=n, TS=at, TTL=0))",
        "TTL=0m), INDEX (KEY=`n`, TS=`at`",
    ),
    ("CREATE TABLE t (a string, INDEX by_a (KEY=\"a\"))", "INDEX `by_a` (KEY=`a`,"),
    (
        "CREATE TABLE `t` (\n  `index` string, -- the key\n  /* its time */ `date` timestamp,\n  INDEX(KEY=`index`, TS=`date`)\n)\nOPTIONS (partitionnum=2)",
        "KEY=`index`, TS=`date`, TTL_TYPE=ABSOLUTE, TTL=0m) ) OPTIONS (PARTITIONNUM=2,",
    ),
    (
        "CREATE TABLE t (a string) OPTIONS(partitionnum=3, replicanum=1, storage_mode='HDD')",
        "PARTITIONNUM=3, REPLICANUM=1, STORAGE_MODE='Memory'",
    ),
    (
        "CREATE TABLE t (a string) OPTIONS (COMPRESS_TYPE='Snappy', STORAGE_MODE=\"memory\")",
        "COMPRESS_TYPE='NoCompress');",
    ),
    (
        "create table t (a string) options (DISTRIBUTION=[('10.1.1.1:10921'), ('10.1.1.2:10921', [])])",
        "PARTITIONNUM=2, REPLICANUM=1,",
    ),
    (
        "CREATE TABLE t (a string, at bigint, INDEX(KEY=a, TS=at, TIME_UNIT='s')) OPTIONS(replace='time', sync='interval:50')",
        "SYNC='interval:50', REPLACE='time');",
    ),
    ("CREATE TABLE t (a string) OPTIONS(leader_zone='EU-1a')", "LEADER_ZONE='EU-1a');"),
];

fn run(cluster: &Cluster, script: &str) -> Outcome {
    pipe(
        &["sql", "--strict_exit", &format!("--nameservers={}", cluster.nameserver_endpoint())],
        script,
    )
}

#[track_caller]
fn succeed(cluster: &Cluster, script: &str) -> String {
    let outcome = run(cluster, script);
    assert_eq!(outcome.status, 0, "{script}: {outcome:?}");
    outcome.out.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn definitions_create_their_tables_and_round_trip() {
    let cluster = Cluster::start(1);
    succeed(&cluster, "CREATE DATABASE depot; create database if not exists depot");
    let create = |definition: &str| {
        let out = succeed(
            &cluster,
            &format!("USE depot;\nDROP TABLE IF EXISTS t;\n{definition};\nSHOW CREATE TABLE t;\n"),
        );
        out[out.find("CREATE TABLE").unwrap()..=out.rfind(';').unwrap()].to_owned()
    };
    for (definition, expected) in DEFINITIONS {
        let printed = create(definition);
        assert!(printed.contains(expected), "{definition}: {printed}");
        assert_eq!(create(&printed), printed);
    }
}

#[test]
fn statements_show_the_cluster_with_the_headers_of_openmldb() {
    let cluster = Cluster::start(1);
    succeed(&cluster, "create database depot;\ncreate table depot.vans (plate string)");
    cluster.stela(&[
        "ns-client",
        "--strict_exit",
        "--database=depot",
        "--cmd=addindex vans by_plate plate",
    ]);
    for (statement, fragments) in [
        (
            "show components",
            &[
                "Endpoint Role Connect_time Status Ns_role",
                "online NULL",
                "nameserver NULL online master",
            ][..],
        ),
        (
            "show jobs from nameserver",
            &["job_id job_type state start_time", "kAddIndexOP", "depot vans"],
        ),
        ("show databases", &["Databases", "depot"]),
        ("use depot; show tables", &["Tables", "vans", "1 rows in set"]),
        ("desc depot.vans", &["# Field Type Null Default", "1 plate Varchar YES", "storage_mode"]),
    ] {
        let out = succeed(&cluster, statement);
        assert!(fragments.iter().all(|fragment| out.contains(fragment)), "{statement}: {out}");
    }
    assert_eq!(run(&cluster, "use depot;\nuse misspelled;\ndrop table vans;\n").status, 1);
    assert_eq!(run(&cluster, "drop database depot").status, 1);
    succeed(&cluster, "drop table depot.vans; drop database depot; drop database if exists depot");
    cluster.http("POST", "/refresh", "");
}

#[test]
fn a_csv_export_of_openmldb_keeps_its_times() {
    let cluster = Cluster::start(1);
    succeed(
        &cluster,
        "create table vans (plate string, at bigint, built timestamp, index(key=plate, ts=at));",
    );
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let imported = pipe(
        &["import", "--raw-times", "--table=vans", "-", &nameservers],
        "plate,at,built\nw1,1600000000,1500000000\n",
    );
    assert_eq!(imported.status, 0, "{imported:?}");
    let rows = cluster.http("GET", "/tables/vans/rows?plate=w1", "").to_string();
    assert!(
        rows.contains("\"at\":1600000000,") && rows.contains("\"built\":1500000000,"),
        "{rows}"
    );
}

#[test]
fn inserted_rows_keep_their_values() {
    let cluster = Cluster::start(1);
    let script = r#"
        CREATE TABLE t (k string, n int, big bigint, f float, ok bool, at timestamp, day date, INDEX(KEY=k, TS=at));
        SET @@execute_mode='online';
        INSERT INTO t VALUES ("a", -1, 9007199254740993, 2.5, true, 1590738993000, "2020-05-04"),
          ('b', NULL, NULL, 3, false, 1590738993000, NULL);
        INSERT INTO t (at, k) VALUES (1590738994000, 'null; \'c\'');
        INSERT OR IGNORE INTO t (at, k) VALUES (1590738994000, 'null; \'c\'');"#;
    assert!(succeed(&cluster, script).ends_with(&["SUCCEED"; 5].join(" ")));

    let rows =
        |key: &str| cluster.http("GET", &format!("/tables/t/rows?k={key}"), "")["rows"].clone();
    let first = json!({
        "k": "a", "n": -1, "big": 9_007_199_254_740_993_i64, "f": 2.5, "ok": true, "at": 1_590_738_993_000_i64,
        "day": "2020-05-04",
    });
    assert_eq!(rows("a"), json!([first]));
    assert_eq!(rows("null%3B%20'c'").as_array().unwrap().len(), 1);

    for (second_row, cause) in [
        ("('d', 1.5, 1590738993000)", "column n takes an integer"),
        ("('d', 1, 1590738993)", "seems to be in seconds"),
        ("(4, 1, 1590738993000)", "column k takes text"),
        ("('d\n', 1, 1590738993000)", "spans several lines"),
    ] {
        let statement =
            format!("INSERT INTO t (k, n, at) VALUES ('d', 1, 1590738993000), {second_row};");
        let outcome = run(&cluster, &statement);
        assert!(outcome.status == 1 && outcome.out.contains(cause), "{outcome:?}");
    }
    assert_eq!(rows("d"), json!([]));
}

#[test]
fn an_insert_reports_its_expired_rows() {
    let cluster = Cluster::start(1);
    let script = "CREATE TABLE t (k string, at timestamp, INDEX(KEY=k, TS=at, TTL=1d));
        INSERT INTO t VALUES ('a', 1590738993000);";
    assert!(run(&cluster, script).err.contains("1 of 1 rows are too old"));
}

#[test]
fn a_delete_applies_every_condition_or_fails() {
    let cluster = Cluster::start(1);
    let rows: Vec<String> = (0..10).map(|at| format!("('a', {}, {at})", at % 2)).collect();
    let script = format!(
        "CREATE TABLE t (k string, n int, at bigint, INDEX(KEY=k, TS=at), INDEX(KEY=(n, k), TS=at));
        INSERT INTO t VALUES {}, ('a', NULL, 10);",
        rows.join(", ")
    );
    succeed(&cluster, &script);

    let times = || {
        let reply = cluster.http("GET", "/tables/t/rows?k=a", "");
        let rows = reply["rows"].as_array().unwrap().iter();
        rows.map(|row| row["at"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    for rejected in [
        "at > 5",
        "n = 1",
        "k > 'a'",
        "k = 1",
        "k = 'a' AND k = 'b'",
        "k = 'a' AND x = 1",
        "k = 'a' AND at < 0",
        "k = 'a' AND at < 2.5",
    ] {
        assert_eq!(
            run(&cluster, &format!("DELETE FROM t WHERE {rejected};")).status,
            1,
            "{rejected}"
        );
    }

    for (conditions, remaining) in [
        ("k = 'a'\nAND at = 9", &[10, 8, 7, 6, 5, 4, 3, 2, 1, 0][..]),
        ("k = 'a' AND n IS NULL", &[8, 7, 6, 5, 4, 3, 2, 1, 0]),
        ("k = 'a' AND at < 1", &[8, 7, 6, 5, 4, 3, 2, 1]),
        ("at > 2 AND k = 'a' AND at <= 4", &[8, 7, 6, 5, 2, 1]),
        ("k = 'a' AND n = 1 AND at >= 5", &[8, 6, 2, 1]),
        ("k = 'a'", &[]),
    ] {
        succeed(&cluster, &format!("DELETE FROM t WHERE {conditions};"));
        assert_eq!(times(), remaining, "{conditions}");
    }
}

#[test]
fn a_row_with_the_time_0_is_deleted_from_every_index() {
    let cluster = Cluster::start(1);
    // The keys of the second index lie in several partitions.
    let rows: Vec<String> = (0..8).map(|n| format!("('a', {n}, 0), ('a', {n}, 1)")).collect();
    let script = format!(
        "CREATE TABLE t (k string, n int, at bigint, INDEX(KEY=k, TS=at), INDEX by_n (KEY=n, TS=at));
        INSERT INTO t VALUES {};
        DELETE FROM t WHERE k = 'a' AND at = 0;",
        rows.join(", ")
    );
    succeed(&cluster, &script);

    for n in 0..8 {
        let reply = cluster.http("GET", &format!("/tables/t/rows?n={n}"), "");
        let times: Vec<_> =
            reply["rows"].as_array().unwrap().iter().map(|row| &row["at"]).collect();
        assert_eq!(times, [1], "{n}");
    }
}

#[test]
fn a_query_says_how_to_install_its_program() {
    let cluster = Cluster::start(1);
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let mut shell = stela(&["sql", "--strict-exit", "--cmd=SELECT 1", &nameservers]);
    let outcome = wait_for_exit(shell.env("PATH", "").spawn().unwrap(), "");
    assert!(
        outcome.status == 1 && outcome.out.contains("install the package stela-sql"),
        "{outcome:?}"
    );
}

#[test]
fn a_damaged_script_deletes_no_other_rows() {
    let cluster = Cluster::start(1);
    succeed(
        &cluster,
        "CREATE DATABASE staging; CREATE TABLE t (k string, at bigint, INDEX(KEY=k, TS=at));
        INSERT INTO t VALUES ('a', 5);",
    );

    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    for (script, is_valid) in [
        (&b"DELETE FROM t WHERE k = 'a'\nAND at < 2 -- caf\xe9\n;"[..], true),
        (b"/* d\xe9sactiv\xe9\nDELETE FROM t WHERE k = 'a';\n*/", true),
        (b"DELETE FROM t WHERE k = 'a' -- c\rAND at < 2\n;", true),
        (b"DELETE FROM t WHERE k = 'a'\nAND caf\xe9 < 2\n;", false),
        (b"INSERT INTO t VALUES ('caf\xe9', 1);", false),
        (b"CREATE DATABASE staging; USE staging;\nDELETE FROM t WHERE k = 'a';", false),
        (b"USE my-db;\nDELETE FROM t WHERE k = 'a';", false),
    ] {
        let mut shell =
            stela(&["sql", "--strict-exit", &nameservers]).stdin(Stdio::piped()).spawn().unwrap();
        shell.stdin.take().unwrap().write_all(script).unwrap();
        let output = shell.wait_with_output().unwrap();
        assert_eq!(output.status.success(), is_valid, "{output:?}");

        let rows = cluster.http("GET", "/tables/t/rows?k=a", "");
        assert_eq!(rows["rows"].as_array().unwrap().len(), 1, "{}", script.escape_ascii());
    }
}

#[test]
fn json_keeps_the_rows_before_a_failure() {
    let cluster = Cluster::start(1);
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let out = pipe(&["sql", "--output=json", &nameservers], "SHOW DATABASES; DESC missing;").out;
    assert!(out.starts_with("[]\n{\"ok\":false,\"message\":\"Error: "), "{out}");
}
