//! Tests of the gateway that need no running cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use serde::Deserialize as _;
use serde_json::{Value, json};
use stela_client::{Code, Options, Refusal};
use stela_types::schema::{Column, ColumnType, Table};
use tower::ServiceExt as _;

use super::json::{InputRow, OutputRow};
use super::*;

mod quotas;
mod released;

async fn send_request(method: &str, path: &str, body: impl Into<Body>) -> (StatusCode, Value) {
    let gateway = Gateway::new(|| Options::new(vec!["127.0.0.1:1".into()]));
    let request = Request::builder().method(method).uri(path).body(body.into()).unwrap();
    let response = router(gateway).into_axum().oneshot(request).await.unwrap();
    let status = response.status();
    let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, serde_json::from_slice(&body).unwrap_or(Value::Null))
}

#[test]
fn the_openapi_document_describes_exactly_the_routes() {
    let api: Value = serde_json::from_str(OPENAPI).unwrap();
    let mut described = BTreeSet::new();
    for (path, item) in api["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys().filter(|key| *key != "parameters");
        described.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let routes = Route::ALL.iter().map(|route| format!("{} {}", route.method(), route.path()));
    let routes: BTreeSet<_> = routes.collect();
    let mismatches: Vec<_> = routes.symmetric_difference(&described).collect();
    assert!(mismatches.is_empty(), "only in `Route` or only in openapi.json: {mismatches:?}");
}

#[tokio::test]
async fn every_route_of_the_gateway_has_a_handler() {
    let api: Value = serde_json::from_str(OPENAPI).unwrap();
    // The servers register the handlers of operations themselves.
    let routes = Route::ALL.iter().filter(|route| {
        api["paths"][route.path()][route.method().as_str().to_lowercase()]["tags"][0]
            != "operations"
    });
    let checks = routes.map(async |route| {
        let path = route.path().replace("{db}", "d").replace("{table}", "t");
        let (status, _) = send_request(route.method().as_str(), &path, "{}").await;
        let unhandled = [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED];
        assert!(!unhandled.contains(&status), "{route:?}: {status}");
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn unreachable_cluster_is_not_a_client_error() {
    let (status, body) = send_request("POST", "/tables/t/rows", r#"{"key":"a","value":"b"}"#).await;
    assert_eq!((status, &body["stored"]), (StatusCode::SERVICE_UNAVAILABLE, &json!(0)), "{body}");
    assert!(body["msg"].as_str().unwrap().contains("127.0.0.1:1"), "{body}");
    let (status, body) = send_request("PUT", "/dbs/d/tables/t", r#"{"value":[[1]]}"#).await;
    assert_eq!((status, &body["code"]), (StatusCode::OK, &json!(-1)));
}

#[tokio::test]
async fn oversized_body_is_rejected() {
    let read = async |body: Body| body::read(body, async |bytes| Ok(bytes.len())).await;
    assert_eq!(read(Body::from("abc")).await, Ok(3));
    let long = vec![b' '; (16 << 20) + 1];
    let announced = read(Body::from(long.clone())).await.unwrap_err();
    assert_eq!(announced.refusal.code, Code::TooLarge);
    let parts = long.chunks(1 << 20).map(|part| Ok::<_, std::io::Error>(part.to_vec()));
    let parts: Vec<_> = parts.collect();
    let streamed = read(Body::from_stream(futures::stream::iter(parts))).await.unwrap_err();
    assert_eq!(streamed.refusal.code, Code::TooLarge);
}

#[test]
fn rows_parse_from_json_lines_and_arrays() {
    let rows = |text: &str| rows::flatten_rows(body::parse_values(text.as_bytes()).unwrap());
    assert_eq!(rows("{\"a\":1}\r\n{\"a\":2}\n"), [json!({"a": 1}), json!({"a": 2})]);
    assert_eq!(rows("\u{feff}[{\"a\":1},{\"a\":2}]"), [json!({"a": 1}), json!({"a": 2})]);
    assert_eq!(rows("[1,\"b\"]\n[2,\"c\"]"), [json!([1, "b"]), json!([2, "c"])]);
    assert_eq!(rows("[[1,\"b\"],[2,\"c\"]]"), [json!([1, "b"]), json!([2, "c"])]);
    assert_eq!((rows(""), rows("[]")), (vec![], vec![]));
    let odd = "[NaN, -Inf, Infinity, \"a \\\" NaN\", -1]";
    assert_eq!(rows(odd), [json!(["NaN", "-Infinity", "Infinity", "a \" NaN", -1])]);
    let deep = "[".repeat(100_000);
    for bad in ["{", "{\"a\":1} x", deep.as_str()] {
        let refused = body::parse_values(bad.as_bytes()).unwrap_err();
        assert_eq!(
            (refused.refusal.code, refused.stored),
            (Code::Malformed, Some(reply::Stored::Nothing))
        );
    }
}

#[test]
fn too_many_small_values_are_rejected() {
    let values = |text: String| body::parse_values(text.as_bytes()).map(|values| values.len());
    assert_eq!(values("{\"a,{\\\"{\":1}".into()), Ok(1));
    for many in ["{}".repeat(100_001), format!("[{}1]", "1,".repeat(2_000_000))] {
        assert_eq!(values(many).unwrap_err().refusal.code, Code::TooLarge);
    }
}

#[test]
fn binary_values_use_base64() {
    let row = json!({"key": "k", "value": {"base64": "/wA="}});
    let table = Table::new("t", 1, 1);
    let seen = serde_json::to_value(InputRow::new(&row, &table)).unwrap();
    assert_eq!(seen["value"], json!([255, 0]), "JSON shows bytes as a list");

    let invalid = json!({"value": {"base64": "?"}});
    assert!(serde_json::to_value(InputRow::new(&invalid, &table)).is_err());

    let output: OutputRow = serde_json::from_value(json!({"b": 1, "a": null, "c": 2.5})).unwrap();
    assert_eq!(serde_json::to_value(&output).unwrap(), json!({"a": null, "b": 1, "c": 2.5}));
}

/// JSON has no non-finite numbers, and JavaScript rounds large integers.
#[test]
fn special_numbers_round_trip() {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let mut table = Table::new("t", 1, 1);
    table.columns = vec![
        column("id", ColumnType::BigInt),
        column("wind", ColumnType::Double),
        column("text", ColumnType::Varchar),
    ];
    let convert_input = |row: Value| serde_json::to_value(InputRow::new(&row, &table)).unwrap();

    let row = json!({"id": i64::MAX.to_string(), "text": "12", "wind": 1.5});
    assert_eq!(convert_input(row), json!({"id": i64::MAX, "text": "12", "wind": 1.5}));
    assert_eq!(convert_input(json!(["-7", 2, "Infinity"])), json!([-7, 2, "Infinity"]));
    assert_eq!(
        convert_input(json!(["seven", "", "x"])),
        json!(["seven", "", "x"]),
        "a wrong value stays"
    );

    for (number, name) in
        [(f64::NAN, "NaN"), (f64::INFINITY, "Infinity"), (-f64::INFINITY, "-Infinity")]
    {
        let of = [("wind", number)].into_iter();
        let read = serde::de::value::MapDeserializer::<_, serde::de::value::Error>::new(of);
        let output = OutputRow::deserialize(read).unwrap();
        let row = serde_json::to_value(&output).unwrap();
        assert_eq!(row, json!({ "wind": name }));
        // `serde_json` serializes the parsed non-finite number as null.
        assert_eq!(convert_input(row), json!({ "wind": null }));
    }

    let output: OutputRow =
        serde_json::from_value(json!({"id": 7, "wind": 7, "text": "7"})).unwrap();
    let formatted = serde_json::to_value(output.with_numbers_as_text(&table)).unwrap();
    assert_eq!(formatted, json!({"id": "7", "wind": 7, "text": "7"}));
}

#[test]
fn every_table_option_is_in_the_openapi_document() {
    let api: Value = serde_json::from_str(OPENAPI).unwrap();
    let fields = &api["components"]["schemas"]["NewTable"]["properties"];
    for option in stela_client::TableOption::ALL {
        assert!(
            fields.get(option.name).is_some(),
            "add {} to NewTable in openapi.json",
            option.name
        );
    }
}

#[test]
fn every_aggregate_function_is_in_the_openapi_document() {
    let api: Value = serde_json::from_str(OPENAPI).unwrap();
    let parameters =
        api["paths"]["/dbs/{db}/tables/{table}/rows"]["get"]["parameters"].as_array().unwrap();
    for name in stela_client::Function::ALL.iter().map(ToString::to_string) {
        assert!(
            parameters.iter().any(|parameter| parameter["name"] == name),
            "add {name} to openapi.json"
        );
    }
}
