//! What clients, tablets and nameservers send each other: rows, frames, requests, definitions of tables, metadata
//! commands, and requests over HTTP.
#![no_main]

use std::cell::OnceCell;

use bytes::BytesMut;
use prost::Message as _;
use stela_common::http;
use stela_fuzz::http::Http;
use stela_proto::{common, heartbeat, replication, tablet};
use stela_shard::frame;
use stela_tablet::fuzz::Place;
use stela_tablet::told::Definitions;
use stela_types::row::{self, Value};
use stela_types::schema::{Column, ColumnType, Table};
use stela_types::wire::View;
use stela_types::{endpoint, route};

thread_local! {
    static PLACE: OnceCell<Place> = const { OnceCell::new() };
    static HTTP: OnceCell<Http> = const { OnceCell::new() };
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    let place = |check: fn(&Place, &[u8])| {
        PLACE.with(|p| check(p.get_or_init(|| Place::new(&stela_fuzz::dir("tablet"))), input));
    };
    match which % 10 {
        0 => rows(input),
        1 => frames(input),
        2 => tables(input),
        3 => texts(input),
        4 => place(Place::request),
        5 => place(Place::cursor),
        6 => stela_meta::fuzz::message(input),
        7 | 8 => stela_meta::fuzz::commands(input),
        _ => HTTP.with(|http| http.get_or_init(Http::default).ask(input)),
    }
});

/// The number of columns, the kind of each, and the bytes of a row.
fn rows(input: &[u8]) {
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
    let again = row::encode(&columns, &values).expect("values of these columns");
    let read = row::decode(&columns, &again).expect("it was written");
    // NaN is not equal to itself.
    assert_eq!(
        row::encode(&columns, &read).as_ref(),
        Ok(&again),
        "a row is read as it was written"
    );
    for (column, value) in columns.iter().zip(&values) {
        let text = value.text();
        let parsed = Value::parse(&text, column);
        let known = match value {
            Value::Null => continue,
            // Only the years 1 to 9999 can be typed.
            Value::Date(days) => (-719_162..=2_932_896).contains(days),
            Value::Varchar(text) => text != "null",
            _ => true,
        };
        if known {
            assert_eq!(
                parsed.map(|value| value.text()),
                Ok(text),
                "a value is read as it is shown"
            );
        }
    }
}

/// The frames of sessions. Answers are decoded in a way of their own, which must agree with that of the library.
fn frames(input: &[u8]) {
    let mut frame = vec![0x0a];
    prost::encoding::encode_varint(input.len() as u64, &mut frame);
    frame.extend_from_slice(input);
    let found = tablet::SessionAnswer::decode(&frame[..]).map(|frame| frame.answers);
    let expected = tablet::Answer::decode(input);
    assert_eq!(found.ok(), expected.ok().map(|answer| vec![answer]));
    for bytes in [input, &frame] {
        if let Ok(calls) = tablet::SessionFrame::decode(bytes) {
            let again = tablet::SessionFrame::decode(&calls.encode_to_vec()[..]);
            assert_eq!(again.expect("it was written").calls, calls.calls);
        }
    }
    let mut link = Vec::from([0]);
    link.extend_from_slice(&u32::try_from(input.len()).expect("a short input").to_be_bytes());
    link.extend_from_slice(input);
    for bytes in [input, &link] {
        on_link(bytes);
    }
}

/// What follows each other on a link between tablets is the same however the network cuts it.
fn on_link(input: &[u8]) {
    let read = |arrived: &mut BytesMut, heard: &mut Vec<replication::ToFollower>| loop {
        match frame::take(arrived, 4096) {
            Ok(Some(message)) => heard.push(message),
            Ok(None) => break false,
            Err(_) => break true,
        }
    };
    let (mut whole, mut expected) = (BytesMut::from(input), Vec::new());
    let fails = read(&mut whole, &mut expected);
    let (mut arrived, mut heard) = (BytesMut::new(), Vec::new());
    let failed = input.chunks(7).any(|bytes| {
        arrived.extend_from_slice(bytes);
        read(&mut arrived, &mut heard)
    });
    assert_eq!((failed, &heard), (fails, &expected));
    let mut again = BytesMut::new();
    expected.iter().for_each(|message| frame::put(message, &mut again));
    let mut read_again = Vec::new();
    assert!(!read(&mut again, &mut read_again) && read_again == expected);
}

/// Definitions of tables, and what a nameserver tells a tablet.
fn tables(input: &[u8]) {
    if let Ok(sent) = common::Table::decode(input)
        && let Ok(table) = Table::try_from(&sent)
    {
        let again = Table::try_from(&common::Table::from(&table)).expect("it was a table");
        assert_eq!(again, table, "a table is read as it was sent");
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
        let _ = Definitions::default().read(&down);
    }
}

/// Endpoints, tokens and JSON.
fn texts(input: &[u8]) {
    let _ = http::parse::<serde_json::Value>(input);
    let Ok(text) = std::str::from_utf8(input) else { return };
    if endpoint::check(text).is_ok() {
        let uri = format!("http://{text}").parse::<axum::http::Uri>();
        assert!(uri.is_ok_and(|uri| uri.port_u16().is_some()), "an endpoint can be connected to");
    }
    if let Ok(token) = text.parse::<stela_client::WatchToken>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
}
