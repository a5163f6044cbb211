//! Tests of the SQL shell against a running cluster.

use crate::process::{Outcome, pipe};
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
        &[
            "sql-client",
            "--strict_exit",
            &format!("--nameservers={}", cluster.nameserver_endpoint()),
        ],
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
