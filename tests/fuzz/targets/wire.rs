//! Fuzzes the data that clients, tablets and nameservers exchange: rows, frames, requests, table definitions, metadata
//! commands and HTTP requests.
#![no_main]

use std::cell::OnceCell;

use bytes::BytesMut;
use prost::Message as _;
use stela_common::http;
use stela_fuzz::http::Http;
use stela_proto::{common, heartbeat, replication, tablet};
use stela_shard::frame;
use stela_tablet::directives::TableDefinitionCache;
use stela_tablet::fuzz::FuzzHarness;
use stela_types::row::{self, Value};
use stela_types::schema::{Column, ColumnType, Table};
use stela_types::wire::View;
use stela_types::{endpoint, route};

thread_local! {
    static TABLET: OnceCell<FuzzHarness> = const { OnceCell::new() };
    static HTTP: OnceCell<Http> = const { OnceCell::new() };
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    let on_tablet = |check: fn(&FuzzHarness, &[u8])| {
        TABLET.with(|harness| {
            check(harness.get_or_init(|| FuzzHarness::new(&stela_fuzz::dir("tablet"))), input)
        });
    };
    match which % 10 {
        0 => check_rows(input),
        1 => check_frames(input),
        2 => check_tables(input),
        3 => check_strings(input),
        4 => on_tablet(FuzzHarness::request),
        5 => on_tablet(FuzzHarness::cursor),
        6 => stela_meta::fuzz::message(input),
        7 | 8 => stela_meta::fuzz::commands(input),
        _ => HTTP.with(|http| http.get_or_init(Http::default).send_request(input)),
    }
});

/// Checks that rows survive a round trip. The input is the number of columns, the type of each column, and the encoded
/// row.
fn check_rows(input: &[u8]) {
    let Some((count, input)) = input.split_first() else { return };
    let (kinds, bytes) = input.split_at(input.len().min((*count % 20).into()));
    let column = |kind: &u8| {
        let kind = match kind % 9 {
            0 => ColumnType::Bool,
            1 => ColumnType::SmallInt,
            2 => ColumnType::Int,
            3 => ColumnType::BigInt,
            4 => ColumnType::Float,
            5 => ColumnType::Double,
            6 => ColumnType::Varchar,
            7 => ColumnType::Date,
            _ => ColumnType::Timestamp,
        };
        Column { name: "c".into(), kind, not_null: false }
    };
    let columns: Vec<Column> = kinds.iter().map(column).collect();

    let Ok(values) = row::decode(&columns, bytes) else { return };
    let encoded = row::encode(&columns, &values).expect("decoded values must be encodable");
    let decoded = row::decode(&columns, &encoded).expect("an encoded row must be decodable");
    // Compare the encodings, because NaN is not equal to itself.
    assert_eq!(
        row::encode(&columns, &decoded).as_ref(),
        Ok(&encoded),
        "a row must survive a round trip"
    );

    for (column, value) in columns.iter().zip(&values) {
        let text = value.text();
        let parsed = Value::parse(&text, column);
        let is_parsable = match value {
            Value::Null => continue,
            // Only the years 1 to 9999 can be parsed.
            Value::Date(days) => (-719_162..=2_932_896).contains(days),
            Value::Varchar(text) => text != "null",
            _ => true,
        };
        if is_parsable {
            assert_eq!(
                parsed.map(|value| value.text()),
                Ok(text),
                "a formatted value must parse to the same value"
            );
        }
    }
}

/// Checks session frames. Responses have a custom decoder, which must agree with the one that prost generates.
fn check_frames(input: &[u8]) {
    let mut frame = vec![0x0a];
    prost::encoding::encode_varint(input.len() as u64, &mut frame);
    frame.extend_from_slice(input);
    let answers = tablet::SessionAnswer::decode(&frame[..]).map(|frame| frame.answers);
    let expected = tablet::Answer::decode(input);
    assert_eq!(answers.ok(), expected.ok().map(|answer| vec![answer]));

    for bytes in [input, &frame] {
        if let Ok(calls) = tablet::SessionFrame::decode(bytes) {
            let decoded = tablet::SessionFrame::decode(&calls.encode_to_vec()[..]);
            assert_eq!(decoded.expect("an encoded frame must be decodable").calls, calls.calls);
        }
    }

    let mut link = Vec::from([0]);
    link.extend_from_slice(&u32::try_from(input.len()).expect("a short input").to_be_bytes());
    link.extend_from_slice(input);
    for bytes in [input, &link] {
        check_link_framing(bytes);
    }
}

/// Checks that a replication link yields the same messages however the network splits the byte stream.
fn check_link_framing(input: &[u8]) {
    let read = |arrived: &mut BytesMut, received: &mut Vec<replication::ToFollower>| loop {
        match frame::take(arrived, 4096) {
            Ok(Some(message)) => received.push(message),
            Ok(None) => break false,
            Err(_) => break true,
        }
    };
    let (mut unsplit, mut expected) = (BytesMut::from(input), Vec::new());
    let fails = read(&mut unsplit, &mut expected);
    let (mut arrived, mut received) = (BytesMut::new(), Vec::new());
    let failed = input.chunks(7).any(|bytes| {
        arrived.extend_from_slice(bytes);
        read(&mut arrived, &mut received)
    });
    assert_eq!((failed, &received), (fails, &expected));
    let mut encoded = BytesMut::new();
    expected.iter().for_each(|message| frame::put(message, &mut encoded));
    let mut decoded = Vec::new();
    assert!(!read(&mut encoded, &mut decoded) && decoded == expected);
}

/// Checks table definitions, partition views and the heartbeat responses that a nameserver sends to a tablet.
fn check_tables(input: &[u8]) {
    if let Ok(sent) = common::Table::decode(input)
        && let Ok(table) = Table::try_from(&sent)
    {
        let decoded = Table::try_from(&common::Table::from(&table))
            .expect("an encoded table must be decodable");
        assert_eq!(decoded, table, "a table must survive a round trip");
        let (values, partitions) = (vec![Value::Null; table.columns.len()], table.partition_num);
        for (_, index) in table.live_indexes() {
            let key = table.key(index, &values);
            let _ = (route::partition_of(&key, partitions), table.time(index, &values));
        }
        let _ = (table.version(), table.full_name(), table.expired(&values, 1, u64::MAX));
        if table.check().is_ok() {
            assert!(table.first_index().is_some());
        }
    }
    if let Ok(sent) = common::Partition::decode(input)
        && let Ok(view) = View::try_from(&sent)
    {
        assert_eq!(View::try_from(&common::Partition::from(&view)), Ok(view));
    }
    if let Ok(down) = heartbeat::HeartbeatDown::decode(input) {
        let _ = TableDefinitionCache::default().decode_update(&down);
    }
}

/// Checks the parsers for JSON, endpoints and watch tokens.
fn check_strings(input: &[u8]) {
    let _ = http::parse::<serde_json::Value>(input);
    let Ok(text) = std::str::from_utf8(input) else { return };
    if endpoint::check(text).is_ok() {
        let uri = format!("http://{text}").parse::<axum::http::Uri>();
        assert!(
            uri.is_ok_and(|uri| uri.port_u16().is_some()),
            "a valid endpoint must form a URI with a port"
        );
    }
    if let Ok(token) = text.parse::<stela_client::WatchToken>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
}
