//! Tests the responses to writes that scripted tablets reject because of a quota.

use axum::http::header::RETRY_AFTER;
use stela_proto::tablet::answer::Kind;
use stela_test_support::{CallAction, Metadata, Nameserver, Tablet, put_reply, table_row};
use stela_types::quota::Quota;
use stela_types::wire;

use super::*;

/// Starts a tablet that rejects its first put with `error`, if there is one, and stores all others.
fn tablet(mut error: Option<Refusal>) -> Tablet {
    Tablet::start(move |_| {
        let status = error.take().map_or_else(wire::ok, |error| wire::refused(&error));
        CallAction::Reply(Kind::Put(put_reply(status, 1, "", 1)))
    })
}

fn rate_error(millis: u64) -> Option<Refusal> {
    Some(Quota::default().rate_error("", Duration::from_millis(millis)))
}

/// Writes rows to two partitions, which reply with these errors at first. Returns the status, the header `Retry-After`
/// and the body.
async fn write(
    method: &str,
    path: &str,
    errors: [Option<Refusal>; 2],
) -> (u16, Option<String>, Value) {
    let tablets = errors.map(tablet);
    let endpoints = tablets.each_ref().map(|tablet| tablet.endpoint.as_str());
    let tables = vec![table_row((&Table::new("t", 2, 1)).into(), &endpoints, &endpoints)];
    let nameserver = Nameserver::start(Metadata { tables, ..Metadata::default() });
    let endpoint = nameserver.endpoint.clone();
    let gateway = Gateway::new(move || endpoint.as_str().into());
    let rows: Value = (0..20).map(|n| json!([format!("key{n}"), "v"])).collect();
    let body = if method == "PUT" { json!({ "value": rows }) } else { rows };
    let request = Request::builder().method(method).uri(path).body(Body::from(body.to_string()));
    let response = router(gateway).into_axum().oneshot(request.unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    let delay = head.headers.get(RETRY_AFTER).map(|value| value.to_str().unwrap().to_owned());
    let body = serde_json::from_slice(&to_bytes(body, 1 << 20).await.unwrap()).unwrap();
    (head.status.as_u16(), delay, body)
}

/// A retry within the gateway would succeed, so the status also shows that there was none.
#[tokio::test]
async fn a_rate_limited_write_gets_429_with_the_delay_rounded_up() {
    for (method, path, millis, seconds) in [
        ("POST", "/tables/t/rows", 1, "1"),
        ("POST", "/tables/t/rows", 2000, "2"),
        ("PUT", "/tables/t", 2001, "3"),
    ] {
        let (status, delay, body) = write(method, path, [millis; 2].map(rate_error)).await;
        assert_eq!((status, delay.as_deref()), (429, Some(seconds)), "{body}");
        assert_eq!(body["stored"], 0, "{body}");
    }
}

#[tokio::test]
async fn a_partly_stored_write_is_completed_unless_that_takes_too_long() {
    let (status, _, body) = write("POST", "/tables/t/rows", [None, rate_error(50)]).await;
    assert_eq!((status, &body["stored"]), (200, &json!(20)), "{body}");
    let (status, _, body) = write("POST", "/tables/t/rows", [None, rate_error(10_000)]).await;
    assert_eq!((status, body.get("stored")), (504, Some(&Value::Null)), "{body}");
    assert!(body["msg"].as_str().unwrap().contains("write rate quota"), "{body}");
}

#[tokio::test]
async fn a_full_database_gets_507() {
    let errors = [(); 2].map(|()| Some(Quota::default().storage_error("")));
    let (status, delay, body) = write("POST", "/tables/t/rows", errors).await;
    assert_eq!((status, delay, &body["stored"]), (507, None, &json!(0)), "{body}");
}
