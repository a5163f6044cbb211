//! The effects of the ttl kinds, each with a limit of 60 minutes, 2 rows, or both.

use stela_common::clock::wall_ms;

use super::cluster::{Cluster, wait_until};

/// The key, the age in minutes and the value of each row. The value names the limits that the row exceeds.
const ROWS: [(&str, u64, &str); 6] = [
    ("a", 1, "neither"),
    ("a", 2, "neither"),
    ("a", 3, "count"),
    ("b", 1, "neither"),
    ("b", 120, "age"),
    ("b", 121, "both"),
];

/// Checks which rows expire, both when `create` gives the ttl and when `setttl` adds it to a table that kept all rows.
fn check(ttl: &str, expired: &[&str]) {
    let cluster = Cluster::start(1);
    cluster.command(&format!("create created {ttl} 1 1"));
    cluster.command("create changed 0 1 1");
    for table in ["created", "changed"] {
        for (key, age, value) in ROWS {
            cluster.command(&format!("put {table} {key} {} {value}", wall_ms() - age * 60_000));
        }
    }
    let visible = |table| [cluster.scan(table, "a"), cluster.scan(table, "b")].concat();
    let mut expected = ROWS.map(|(_, _, value)| value).to_vec();
    assert_eq!(visible("changed"), expected);

    expected.retain(|value| !expired.contains(value));
    assert_eq!(visible("created"), expected);
    cluster.command(&format!("setttl changed {}", ttl.replace(':', " ")));
    wait_until(&format!("only {expected:?} remain"), || visible("changed") == expected);
}

pub fn absolute() {
    check("absolute:60", &["age", "both"]);
}

pub fn latest() {
    check("latest:2", &["count", "both"]);
}

pub fn absandlat() {
    check("absandlat:60:2", &["both"]);
}

pub fn absorlat() {
    check("absorlat:60:2", &["age", "count", "both"]);
}

/// Gives a table with an old and a new row this limit with `stela table set`, and waits until the old row has expired.
fn check_table_set(limit: &str) {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 1 1");
    cluster.command("put t k 1 old");
    cluster.http("POST", "/tables/t/rows", r#"{"key": "k", "value": "new"}"#);
    assert_eq!(cluster.scan("t", "k").len(), 2);

    assert!(cluster.stela(&["table", "set", "t", limit]).out.contains(limit));
    wait_until("the old row has expired", || cluster.scan("t", "k") == ["new"]);
}

pub fn ttl_minutes() {
    check_table_set("ttl_minutes=60");
}

pub fn ttl_rows() {
    check_table_set("ttl_rows=1");
}
