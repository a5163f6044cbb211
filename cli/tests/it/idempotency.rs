//! Every write over HTTP can be retried with its `Idempotency-Key`, at any server.

use serde_json::{Value, json};

use crate::settings::cluster::Cluster;
use crate::settings::http::Request;

#[test]
fn a_retry_gets_the_first_response_and_changes_nothing() {
    let cluster = Cluster::start(1);
    let servers = [cluster.nameserver_endpoint(), cluster.tablet_endpoint(0)];
    // Sends a request, runs `between`, and retries the request at the other server.
    let twice = |key: &str, method: &str, path: &str, body: Value, between: &dyn Fn()| {
        let header = format!("Idempotency-Key: {key}\r\n");
        let send =
            |server| Request::send_with(server, method, path, &header, &body.to_string()).json();
        let first = send(&servers[0]);
        between();
        assert_eq!(send(&servers[1]), first, "{method} {path}");
        assert_eq!(first.0, 200, "{first:?}");
        first.1
    };
    let put = |row: Value| drop(cluster.http("POST", "/tables/t/rows", &row.to_string()));
    let count =
        |query: &str| cluster.http("GET", &format!("/tables/t/count?{query}"), "")["count"].clone();

    let columns = [("k", "string"), ("at", "bigint"), ("n", "int")]
        .map(|(name, kind)| json!({"name": name, "type": kind}));
    let indexes = ["k", "n"].map(|key| json!({"columns": [key], "time": "at"}));
    twice(
        "create",
        "POST",
        "/tables",
        json!({"name": "t", "partitions": 4, "columns": columns, "indexes": indexes}),
        &|| (),
    );

    put(json!(["a", 1, 0]));
    let increment = json!({"expected": ["a", 1, 0], "row": ["a", 2, 1]});
    assert_eq!(
        twice("won", "PUT", "/tables/t/rows", increment, &|| put(json!(["a", 3, 2])))["stored"],
        1
    );
    let too_early = json!({"expected": ["a", 4, 3], "row": ["a", 5, 4]});
    assert_eq!(
        twice("lost", "PUT", "/tables/t/rows", too_early, &|| put(json!(["a", 4, 3])))["stored"],
        0
    );
    assert_eq!((count("k=a"), count("n=1"), count("n=4")), (json!(4), json!(1), json!(0)));

    let put_later_rows = || (10..20).for_each(|n| put(json!(["a", n, n])));
    twice("delete", "DELETE", "/tables/t/rows?k=a", Value::Null, &put_later_rows);
    assert_eq!(count("k=a"), 10);
    assert!(
        (10..20).all(|n| count(&format!("n={n}")) == 1),
        "the retry deleted from the second index"
    );

    twice(
        "alter",
        "PATCH",
        "/tables/t",
        json!({"add_columns": [{"name": "x", "type": "int"}], "add_indexes": [{"columns": ["x"], "time": "at"}]}),
        &|| (),
    );
    twice("create", "POST", "/tables", json!({"name": "same_key", "partitions": 1}), &|| ());
    cluster.http("GET", "/tables/same_key/rows", "");
    let create_again =
        || drop(cluster.http("POST", "/tables", r#"{"name": "t", "partitions": 1}"#));
    twice("drop", "DELETE", "/tables/t", Value::Null, &create_again);
    cluster.http("GET", "/tables/t/rows", "");
}
