//! Requests return the right rows or an error, and report the rows that they omit.

use serde_json::{Value, json};
use stela_client::Client;

use crate::settings::cluster::Cluster;
use crate::settings::http::Request;

fn times(page: &Value) -> Vec<u64> {
    page["rows"].as_array().unwrap().iter().map(|row| row["time"].as_u64().unwrap()).collect()
}

#[test]
fn page_token_never_widens_the_range_and_duplicates_in_a_batch_are_rejected() {
    let cluster = Cluster::start(1);
    cluster.http("POST", "/tables", r#"{"name": "t", "partitions": 1, "replace": "time"}"#);
    let rows: Vec<Value> =
        (1..=9).map(|time| json!({"key": "a", "value": "v", "time": time})).collect();
    cluster.http("POST", "/tables/t/rows", &json!(rows).to_string());
    let get =
        |query: &str| cluster.http("GET", &format!("/tables/t/rows?key=a&limit=2&{query}"), "");
    for (order, bound, expected) in [
        ("oldest_first=false", "end=4", [3, 2]),
        ("oldest_first=false", "end=9", [7, 6]),
        ("oldest_first=true", "start=6", [6, 7]),
        ("oldest_first=true", "start=2", [3, 4]),
    ] {
        let page = get(order)["next"].as_str().unwrap().to_owned();
        assert_eq!(
            times(&get(&format!("{order}&{bound}&page={page}"))),
            expected,
            "{order} {bound}"
        );
    }

    let (status, error) =
        cluster.try_http("POST", "/tables/t/rows", r#"[["b", "1"], ["c", "2"], ["b", "3"]]"#);
    assert_eq!((status, &error["stored"]), (400, &json!(0)), "{error}");
    assert!(error["msg"].as_str().unwrap().starts_with("rows 1 and 3"), "{error}");
}

#[test]
fn an_added_index_reports_omitted_rows_and_serves_a_client_that_only_reads() {
    let cluster = Cluster::start(1);
    let columns = [("k", "string"), ("at", "bigint"), ("paid", "bigint")]
        .map(|(name, kind)| json!({"name": name, "type": kind}));
    let table = json!({"name": "t", "partitions": 2, "columns": columns, "indexes": [{"columns": ["k"], "time": "at"}]});
    cluster.http("POST", "/tables", &table.to_string());
    cluster.http("POST", "/tables/t/rows", r#"[["a", 1, 5], ["a", 2, null], ["b", 3, -1]]"#);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(cluster.nameserver_endpoint())).unwrap();
    let reader = runtime.block_on(client.table("", "t")).unwrap();

    let index = json!({"add_indexes": [{"name": "by_payment", "columns": ["k"], "time": "paid"}]});
    assert_eq!(
        cluster.http("PATCH", "/tables/t", &index.to_string())["omitted"],
        json!({"by_payment": 2})
    );
    assert_eq!(runtime.block_on(async { reader.count("a").index("by_payment").await }), Ok(1));
}

#[test]
fn ns_client_finds_the_empty_key_and_reports_what_an_index_omits() {
    let cluster = Cluster::start(1);
    let columns = r#"[{"name": "k", "type": "string"}, {"name": "at", "type": "bigint"}, {"name": "seen", "type": "bigint"}]"#;
    let indexes = r#"[{"columns": ["k"], "time": "at"}]"#;
    cluster.http(
        "POST",
        "/tables",
        &format!(r#"{{"name": "t", "partitions": 2, "columns": {columns}, "indexes": {indexes}}}"#),
    );
    cluster.http("POST", "/tables/t/rows", r#"[["", 1930000000, null], ["a", 1930000001, 7]]"#);
    assert!(cluster.command("get t '' 0").out.contains("1930000000"));
    assert!(cluster.command("addindex t by_seen k seen").err.contains("omits 1 rows"));
    cluster.command("addindex t by_number at at");
    assert_ne!(
        cluster.try_stela(&["ns-client", "--strict_exit", "--cmd=count t soon by_number"]).status,
        0
    );
    let ttl = cluster.try_stela(&["ns-client", "--strict_exit", "--cmd=setttl t absolute 60"]);
    assert!(ttl.status != 0 && format!("{ttl:?}").contains("time_unit"), "{ttl:?}");
}

#[test]
fn a_ttl_keeps_more_than_a_thousand_rows() {
    let cluster = Cluster::start(1);
    cluster.command("create t latest:1500 1 1");
    let rows: Vec<String> =
        (1..=1600).map(|time| format!(r#"{{"key": "k", "time": {time}, "value": "v"}}"#)).collect();
    cluster.http("POST", "/tables/t/rows", &rows.join("\n"));
    assert_eq!(cluster.http("GET", "/tables/t/count?key=k", "")["count"], 1500);
}

#[test]
fn changing_one_limit_of_a_ttl_keeps_the_other() {
    let cluster = Cluster::start(1);
    cluster.http(
        "POST",
        "/tables",
        r#"{"name": "t", "partitions": 1, "ttl_minutes": 60, "ttl_rows": 100}"#,
    );

    cluster.http("PATCH", "/tables/t", r#"{"ttl_rows": 50}"#);

    let put = cluster.http("POST", "/tables/t/rows", r#"{"key": "a", "value": "v", "time": 1}"#);
    assert_eq!(put["expired"], 1, "{put}");
}

#[test]
fn one_compare_and_set_from_javascript_wins() {
    let cluster = Cluster::start(1);
    cluster.stela(&[
        "table",
        "create",
        "t",
        "k:string",
        "at:timestamp",
        "id:bigint",
        "--key=k",
        "--time=at",
    ]);
    let id = 10_i64.pow(18);
    cluster.http("POST", "/tables/t/rows", &json!(["a", 1, id]).to_string());
    let take_next = |expected: Value| {
        let body = json!({"expected": ["a", 1, expected], "row": ["a", 1, (id + 1).to_string()]});
        let fetch = "Sec-Fetch-Mode: cors\r\n";
        let server = cluster.nameserver_endpoint();
        let (status, response) =
            Request::send_with(&server, "PUT", "/tables/t/rows", fetch, &body.to_string()).json();
        (status, response["stored"].clone())
    };

    assert_eq!(take_next(json!(id)), (400, json!(0)));
    assert_eq!(take_next(json!(id.to_string())), (200, json!(1)));
    assert_eq!(take_next(json!(id.to_string())), (200, json!(0)));
}
