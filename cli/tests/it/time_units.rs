//! Indexes whose `bigint` time column is not in ms.

use serde_json::json;
use stela_common::clock::wall_ms;

use crate::settings::cluster::Cluster;

const HOUR_MS: u64 = 3_600_000;

/// Creates a table whose index declares `unit` as its time unit, if one is given.
fn create(cluster: &Cluster, name: &str, unit: Option<&str>, ttl_minutes: u64) {
    let columns = json!([{"name": "k", "type": "string"}, {"name": "ts", "type": "bigint"}]);
    let indexes = json!([{"columns": ["k"], "time": "ts", "time_unit": unit}]);
    let table = json!({"name": name, "partitions": 1, "columns": columns, "indexes": indexes, "ttl_minutes": ttl_minutes});
    cluster.http("POST", "/tables", &table.to_string());
}

#[test]
fn bounds_buckets_and_ttl_convert_by_the_declared_unit() {
    let cluster = Cluster::start(1);
    let hour = wall_ms() / HOUR_MS * HOUR_MS;
    for (unit, per_second) in [("s", 1), ("us", 1_000_000), ("ns", 1_000_000_000)] {
        create(&cluster, unit, Some(unit), 10 * 60);
        let rows =
            [20, 3, 2, 1].map(|age| json!(["a", (hour - age * HOUR_MS) / 1000 * per_second + 5]));
        let path = format!("/tables/{unit}/rows");
        cluster.http("POST", &path, &json!(rows).to_string());

        let buckets = cluster.http("GET", &format!("{path}?k=a&every=1h&count=true"), "");
        let live = [3, 2, 1].map(|age| json!({"time": hour - age * HOUR_MS, "count": 1}));
        assert_eq!(buckets["rows"], json!(live), "{unit}: the oldest row has expired");

        cluster.http("DELETE", &format!("{path}?k=a&end={}ms", hour - 2 * HOUR_MS), "");
        assert_eq!(
            cluster.http("GET", &format!("/tables/{unit}/count?k=a"), "")["count"],
            2,
            "{unit}"
        );
    }
}

#[test]
fn without_a_unit_only_calls_that_need_one_are_rejected() {
    let cluster = Cluster::start(1);
    let (now, row) = (wall_ms(), json!(["a", wall_ms() / 1000]).to_string());
    create(&cluster, "t", None, 0);
    create(&cluster, "expiring", None, 60);
    cluster.http("POST", "/tables/t/rows", &row);
    for (method, path, body) in [
        ("DELETE", &*format!("/tables/t/rows?k=a&end={}ms", now - HOUR_MS), ""),
        ("GET", "/tables/t/rows?every=1d&count=true", ""),
        ("PATCH", "/tables/t", r#"{"ttl_minutes": 60}"#),
        ("POST", "/tables/expiring/rows", &row),
    ] {
        let (status, error) = cluster.try_http(method, path, body);
        assert_eq!(status, 400, "{method} {path}: {error}");
        assert!(error["msg"].as_str().unwrap().contains("seems to be in seconds"), "{error}");
    }
    let by_integer = format!("/tables/t/rows?k=a&start={}&count=true", now / 1000 - 60);
    assert_eq!(cluster.http("GET", &by_integer, "")["rows"][0]["count"], 1);
}

#[test]
fn unit_can_be_declared_later_only_once_and_validates_integer_bounds() {
    let cluster = Cluster::start(1);
    create(&cluster, "t", None, 0);
    cluster.http("POST", "/tables/t/rows", r#"[["a", 800000000], ["a", 800000100]]"#);
    let delete =
        |end: &str| cluster.try_http("DELETE", &format!("/tables/t/rows?k=a&end={end}"), "").0;
    assert_eq!(delete("800000050000ms"), 400);
    let declare = |name: &str, unit: &str| {
        let index = json!({"name": name, "columns": ["ts"], "time": "ts", "time_unit": unit});
        cluster.try_http("PATCH", "/tables/t", &json!({"add_indexes": [index]}).to_string()).0
    };
    assert_eq!((declare("seconds", "s"), declare("nanos", "ns")), (200, 400));
    assert_eq!((delete("1800000000000"), delete("800000050000ms")), (400, 200));
    assert_eq!(cluster.http("GET", "/tables/t/count?k=a", "")["count"], 1);
}
