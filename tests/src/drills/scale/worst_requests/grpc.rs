//! The most expensive gRPC requests, in bytes and in CPU time per byte.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{Kind, MessageDescriptor, MethodDescriptor};
use stela_proto::tablet as pb;
use stela_types::put_rows::Rows;
use stela_types::schema::limits;

use super::Case;
use super::call::{Call, Expected};
use super::entries::{methods_with_fixed_work, path_of};
use super::tables::{FIRST_TIME, HUGE_STRING_BYTES, Tables};

/// The limits of a message to a tablet, and of an administrative one.
const MAX_MESSAGE_BYTES: usize = 20 << 20;
const MAX_ADMIN_MESSAGE_BYTES: usize = 4 << 20;
/// The space for the fields around the elements of a message.
const MARGIN_BYTES: usize = 100;
/// The packed size of a row with a key of one byte and no value.
const PACKED_ROW_BYTES: usize = 25;
/// The column of strings in the tables `large` and `many`.
const TEXT_COLUMN: u32 = 2;
/// A field number that no message has.
const UNKNOWN_FIELD: u32 = 15_000;

pub(super) const CASES: &[Case] = &[
    Case { name: "grpc largest rows", build: largest_rows },
    Case { name: "grpc most examined rows", build: most_examined_rows },
    Case { name: "grpc largest entry", build: |tables| vec![largest_entry(tables)] },
    Case { name: "grpc largest state", build: largest_state },
    Case {
        name: "grpc most hashing",
        build: |tables| vec![aggregate(tables, "large", "huge", pb::Function::Distinct, 64)],
    },
    Case { name: "grpc most conditions", build: most_conditions },
    Case { name: "grpc most calls", build: most_calls },
    Case { name: "grpc most rows", build: most_rows },
    Case {
        name: "grpc largest compare-and-put",
        build: |tables| vec![largest_compare_and_put(tables)],
    },
    Case {
        name: "grpc densest other messages",
        build: |_| methods_with_fixed_work().iter().map(densest).collect(),
    },
];

fn tablet_call(method: &str, message: &impl Message) -> Call {
    Call::grpc(&format!("/stela.tablet.Tablet/{method}"), &message.encode_to_vec())
}

fn scan(tables: &Tables, table: &str, key: &'static str) -> pb::ScanRequest {
    pb::ScanRequest { target: tables.target(table), key: key.into(), ..Default::default() }
}

/// Selects the key, the time and all columns up to the strings.
fn scan_columns(
    target: Option<pb::Target>,
    keys: Vec<Bytes>,
    filter: Option<pb::RowFilter>,
) -> Call {
    let outputs = (-2..=TEXT_COLUMN.cast_signed()).collect();
    let projection = Some(Box::new(pb::Projection { outputs, filter, columns: 0 }));
    let request = pb::ScanColumnsRequest { target, keys, projection, ..Default::default() };
    tablet_call("ScanColumns", &request)
}

fn largest_rows(tables: &Tables) -> Vec<Call> {
    let target = tables.target("large");
    vec![
        tablet_call("Get", &pb::GetRequest { target, key: "huge".into(), ..Default::default() }),
        tablet_call("Scan", &scan(tables, "large", "huge")),
        scan_columns(target, vec!["huge".into()], None),
        tablet_call("Traverse", &pb::TraverseRequest { target, ..Default::default() }),
    ]
}

/// Returns a filter with the most comparisons, all of which are evaluated for every row.
fn longest_filter() -> Option<Box<pb::RowFilter>> {
    let comparison = |n: u64| pb::Condition {
        column: TEXT_COLUMN,
        values: vec![pb::Scalar {
            kind: Some(pb::scalar::Kind::Text(format!("visitor-{n:031}x"))),
        }],
        ..Default::default()
    };
    let condition = pb::Condition { any: (0..100).map(comparison).collect(), ..Default::default() };
    Some(Box::new(pb::RowFilter { condition: Some(condition), columns: 0 }))
}

fn most_examined_rows(tables: &Tables) -> Vec<Call> {
    let target = tables.target("many");
    let count = pb::CountRequest {
        target,
        key: "a".into(),
        filter_expired: true,
        distinct: true,
        ..Default::default()
    };
    vec![
        tablet_call("Count", &count),
        scan_columns(target, vec!["a".into(); 64], longest_filter().map(|filter| *filter)),
        tablet_call(
            "Scan",
            &pb::ScanRequest { filter: longest_filter(), ..scan(tables, "many", "a") },
        ),
        tablet_call(
            "Traverse",
            &pb::TraverseRequest { target, filter: longest_filter(), ..Default::default() },
        ),
    ]
}

fn largest_entry(tables: &Tables) -> Call {
    tablet_call(
        "Changes",
        &pb::ChangesRequest { target: tables.target("tiny"), after: Some(0), ..Default::default() },
    )
}

/// Applies a function many times to the strings of a key.
fn aggregate(
    tables: &Tables,
    table: &str,
    key: &'static str,
    function: pb::Function,
    times: usize,
) -> Call {
    let n = if function == pb::Function::Lag { 100 } else { 0 };
    let aggregate = pb::Aggregate {
        function: function.into(),
        column: Some(TEXT_COLUMN),
        n,
        ..Default::default()
    };
    let question =
        Some(Box::new(pb::Question { aggregates: vec![aggregate; times], ..Default::default() }));

    let request = pb::AggregateRequest {
        target: tables.target(table),
        key: Some(key.into()),
        question,
        ..Default::default()
    };
    tablet_call("Aggregate", &request)
}

fn largest_state(tables: &Tables) -> Vec<Call> {
    let lags = |times| aggregate(tables, "large", "huge", pb::Function::Lag, times);
    vec![lags(7), lags(64).expecting(Expected::Rejection("needs more than 64 MiB"))]
}

/// Appends a length-delimited field.
fn put_field(to: &mut Vec<u8>, number: u32, contents: &[u8]) {
    encode_key(number, WireType::LengthDelimited, to);
    encode_varint(contents.len() as u64, to);
    to.extend_from_slice(contents);
}

/// Returns this many empty elements of the last field in a path of nested fields.
fn empty_elements(path: &[u32], count: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    match path {
        [] => {}
        [number] => {
            put_field(&mut bytes, *number, &[]);
            bytes = bytes.repeat(count);
        }
        [outer, rest @ ..] => put_field(&mut bytes, *outer, &empty_elements(rest, count)),
    }
    bytes
}

/// Returns scans whose filters have the most elements that are decoded, and the most that fit into a message.
fn most_conditions(tables: &Tables) -> Vec<Call> {
    const FILTER_CONDITION_ANY: [u32; 3] = [15, 1, 5];
    let scan_with = |count| {
        let message = [
            scan(tables, "many", "a").encode_to_vec(),
            empty_elements(&FILTER_CONDITION_ANY, count),
        ];
        Call::grpc("/stela.tablet.Tablet/Scan", &message.concat())
    };

    vec![
        scan_with(1_800_000).expecting(Expected::Answer),
        scan_with(MAX_MESSAGE_BYTES / 2 - MARGIN_BYTES)
            .expecting(Expected::Rejection("so many elements")),
    ]
}

fn most_calls(tables: &Tables) -> Vec<Call> {
    let frame = |kind: pb::call::Kind, count: usize| {
        let call = pb::Call { id: 1, kind: Some(kind), max_reply_bytes: 0 };
        tablet_call("Session", &pb::SessionFrame::from(vec![call; count]))
    };
    let get =
        pb::GetRequest { target: tables.target("many"), key: "a".into(), ..Default::default() };
    let poll = pb::ChangesRequest {
        target: tables.target("probe"),
        after: Some(1),
        wait_ms: 10_000,
        ..Default::default()
    };

    vec![
        frame(pb::call::Kind::Get(get), 250_000),
        frame(pb::call::Kind::Changes(poll), 100_000),
        frame(pb::call::Kind::Scan(scan(tables, "large", "huge")), 20),
    ]
}

fn most_rows(tables: &Tables) -> Vec<Call> {
    let target = tables.target("plain_sink");
    let dimensions = vec![pb::Dimension { index: 0, key: "k".into() }];
    let row = pb::Row { time: FIRST_TIME, dimensions, value: Bytes::new() };
    let put =
        pb::PutRequest { target, rows: vec![row; limits::REQUEST / 17], ..Default::default() };
    let packed_count = (MAX_MESSAGE_BYTES - MARGIN_BYTES) / PACKED_ROW_BYTES;
    let packed_rows = Rows::new(&put.rows[..packed_count], &[]).pack();

    let deleted = |n| pb::DeletedRow { key: format!("{n:06}").into(), ..Default::default() };
    let rows = (0..limits::REQUEST / 23).map(deleted).collect();
    vec![
        tablet_call("Put", &put),
        tablet_call("Put", &pb::PutRequest { target, packed_rows, ..Default::default() }),
        tablet_call("Delete", &pb::DeleteRequest { target, rows, ..Default::default() }),
    ]
}

fn largest_compare_and_put(tables: &Tables) -> Call {
    let value = Bytes::from(vec![b'x'; HUGE_STRING_BYTES]);
    let dimensions = vec![pb::Dimension { index: 0, key: "large".into() }];
    let row = pb::Row { time: FIRST_TIME, dimensions, value: value.clone() };
    let put = Some(pb::PutRequest {
        target: tables.target("plain_sink"),
        rows: vec![row],
        ..Default::default()
    });

    let newest = Some(pb::ScanRow { ts: FIRST_TIME, value });
    tablet_call("PutIfNewest", &pb::PutIfNewestRequest { put, newest })
}

/// Returns the path to the first repeated field of a message that has length-delimited elements.
fn repeated_field(message: &MessageDescriptor) -> Option<Vec<u32>> {
    message.fields().find_map(|field| match field.kind() {
        Kind::Message(_) | Kind::String | Kind::Bytes if field.is_list() || field.is_map() => {
            Some(vec![field.number()])
        }
        Kind::Message(inner) => Some([vec![field.number()], repeated_field(&inner)?].concat()),
        _ => None,
    })
}

/// Returns the largest message with the most elements. Without a repeated field, it has the longest string.
fn densest(method: &MethodDescriptor) -> Call {
    let bytes = MAX_ADMIN_MESSAGE_BYTES - MARGIN_BYTES;
    let input = method.input();
    let message = match repeated_field(&input) {
        Some(path) => {
            empty_elements(&path, bytes / empty_elements(&path[path.len() - 1..], 1).len())
        }
        None => {
            let string = input.fields().find(|field| field.kind() == Kind::String);
            let mut message = Vec::new();
            put_field(
                &mut message,
                string.map_or(UNKNOWN_FIELD, |field| field.number()),
                &vec![b'x'; bytes],
            );
            message
        }
    };
    Call::grpc(&path_of(method), &message).expecting(Expected::Answer)
}
