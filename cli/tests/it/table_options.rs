//! Table options that are set through the HTTP API when a table is created.

use serde_json::{Value, json};

use crate::settings::cluster::Cluster;

#[test]
fn a_table_is_created_with_durability_options() {
    let cluster = Cluster::start(2);
    let request = json!({"name": "t", "ack": "leader", "sync": "interval:50", "min_insync": 2, "read": "confirm"});
    cluster.http("POST", "/tables", &request.to_string());
    let response = cluster.http("GET", "/tables/t", "");
    for option in ["ack", "sync", "min_insync", "read"] {
        assert_eq!(response["table"][option], request[option], "{option}");
    }

    for (field, value, message) in [
        ("ack", Value::from("some"), "ack=all or ack=leader"),
        ("sync", Value::from("interval:0"), "1 to 60000 ms"),
        ("min_insync", Value::from(3), "min_insync must be between 1 and replica_num"),
        ("acks", Value::from("all"), "unknown field `acks`"),
    ] {
        let request = json!({"name": "u", field: value});
        let (status, error) = cluster.try_http("POST", "/tables", &request.to_string());
        assert_eq!(status, 400, "{request}: {error}");
        assert!(error["msg"].as_str().unwrap().contains(message), "{request}: {error}");
    }
}
