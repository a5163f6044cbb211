//! Tests of the flags, and of imports into a mock tablet that rejects rows with certain values.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::{Client, Options};
use stela_proto::tablet as pb;
use stela_test_support::{CallAction, Metadata, Nameserver, Tablet, put_reply, table_row};
use stela_types::code::Code;
use stela_types::schema::Table;
use stela_types::wire;

use super::batch::BatchOptions;
use super::csv::Delimiter;
use super::plan::Plan;
use super::report::{ProgressLine, Report};
use super::{Args, batch, parse_delimiter, send};

/// The rows that were stored: key, time, value.
type Stored = Arc<Mutex<Vec<(String, u64, String)>>>;

/// Stores a request atomically. Certain row values select an error code instead.
fn put(stored: &Stored, request: &pb::PutRequest) -> pb::PutReply {
    let refused = |row: &pb::Row| match &row.value[..] {
        b"bad" => Some(Code::PutFailed),
        b"full" => Some(Code::DiskFull),
        b"maybe" => Some(Code::WriteDataFailed),
        _ => None,
    };
    let status = match request.rows.iter().find_map(refused) {
        Some(code) => wire::refused(&code.into()),
        None => {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let decode_row =
                |row: &pb::Row| (text(&row.dimensions[0].key), row.time, text(&row.value));
            stored.lock().extend(request.rows.iter().map(decode_row));
            wire::ok()
        }
    };
    put_reply(status, 1, "", 1)
}

/// The outcome of an import.
struct Import {
    stored: Vec<(String, u64, String)>,
    messages: Vec<String>,
    summary: String,
    succeeded: bool,
}

/// Imports `csv` into a table without a schema, in batches of at most `max_rows` rows.
fn import(csv: &str, max_rows: usize, strict: bool) -> Import {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let rows = Stored::default();
        let into = rows.clone();
        let tablet = Tablet::start(move |call| match &call.kind {
            Some(pb::call::Kind::Put(request)) => {
                CallAction::Reply(pb::answer::Kind::Put(put(&into, request)))
            }
            _ => CallAction::Ignore,
        });
        let table = Table { db: "db".into(), ..Table::new("t", 1, 1) };
        let row = table_row((&table).into(), &[&tablet.endpoint], &[&tablet.endpoint]);
        let nameserver = Nameserver::start(Metadata { tables: vec![row], ..Metadata::default() });

        let options = Options {
            timeout: Duration::from_secs(10),
            ..Options::new(vec![nameserver.endpoint.clone()])
        };
        let client = Client::connect(options).await.unwrap();
        let table = client.table("db", "t").await.unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        stela_common::fs::write(file.path(), csv).unwrap();
        let flags = parse(&["--nameservers=a:1", "--table=t"]).unwrap().flags(false).unwrap();
        let plan = Plan::new(Some(file.path()), table.schema(), &flags).unwrap();

        let mut report = Report::with_writer(Vec::new(), "db.t".into(), ProgressLine::None, false);
        let read = plan.into_rows().unwrap();
        let batches =
            batch::spawn_reader(read, table.clone(), BatchOptions { max_rows, strict }).unwrap();
        send::send_batches(&client, &table, batches, &mut report).await.unwrap();

        let messages = String::from_utf8_lossy(report.output()).lines().map(Into::into).collect();
        let mut stored = rows.lock().clone();
        stored.sort();
        Import { stored, messages, summary: report.summary(), succeeded: report.is_success() }
    })
}

fn stored(rows: &[(&str, u64, &str)]) -> Vec<(String, u64, String)> {
    rows.iter().map(|(key, time, value)| ((*key).into(), *time, (*value).into())).collect()
}

#[test]
fn every_row_arrives_once() {
    let rows: String = (1..=5000).map(|n| format!("k{n:04},{n},v{n}\n")).collect();
    let import = import(&format!("key,time,value\n{rows}"), 100, false);
    let want: Vec<_> = (1..=5000).map(|n| (format!("k{n:04}"), n, format!("v{n}"))).collect();
    assert!(import.stored == want, "{} rows", import.stored.len());
    assert!(import.succeeded && import.messages.is_empty(), "{:?}", import.messages);
    assert!(
        import.summary.starts_with("5000 rows stored in db.t, 0 bad rows, "),
        "{}",
        import.summary
    );
}

#[test]
fn rejected_row_is_reported_and_the_rest_of_its_batch_stored() {
    let import = import("key,time,value\na,1,x\nb,soon,x\nc,3,bad\nd,4,x\n", 100, false);
    assert_eq!(import.stored, stored(&[("a", 1, "x"), ("d", 4, "x")]));
    assert_eq!(import.messages.len(), 2, "{:?}", import.messages);
    assert!(
        import.messages[0].starts_with("line 3: 'soon' is not a valid time"),
        "{:?}",
        import.messages
    );
    assert_eq!(import.messages[1], "line 4: put failed");
    assert!(
        import.succeeded && import.summary.contains("2 rows stored in db.t, 2 bad rows"),
        "{}",
        import.summary
    );
}

#[test]
fn strict_stops_at_the_first_bad_row() {
    let import = import("key,time,value\na,1,x\nb,soon,x\nc,3,x\n", 1, true);
    assert_eq!(import.stored, stored(&[("a", 1, "x")]));
    assert!(!import.succeeded);
    assert_eq!(import.messages[1..], ["nothing after line 2 is stored"], "{:?}", import.messages);
}

#[test]
fn failed_batch_is_reported_by_line_range_and_stops_reading() {
    let more: String = (0..100_000).map(|n| format!("z,{n},x\n")).collect();
    let import =
        import(&format!("key,time,value\na,1,x\nb,2,x\nc,3,full\nd,4,x\n{more}"), 2, false);
    assert!(!import.succeeded && import.messages.contains(&"lines 4-5: not stored: disk is full: the partition is read-only until space is back".into()), "{:?}", import.messages);
    assert!(import.stored.len() < 50_000, "{}", import.stored.len());
}

#[test]
fn unknown_outcome_is_not_counted_as_stored() {
    let import = import("key,time,value\na,1,x\nb,2,maybe\n", 1, false);
    assert!(
        !import.succeeded && import.messages[0].starts_with("line 3: it is not known"),
        "{:?}",
        import.messages
    );
    assert!(import.summary.starts_with("1 row stored"), "{}", import.summary);
}

#[test]
fn delimiters() {
    assert_eq!(parse_delimiter(";").unwrap(), Delimiter::byte(b';'));
    assert_eq!(parse_delimiter(r"\t").unwrap(), Delimiter::byte(b'\t'));
    assert_eq!(parse_delimiter("tab").unwrap(), Delimiter::byte(b'\t'));
    assert_eq!(parse_delimiter("blanks").unwrap(), Delimiter::BLANKS);
    for bad in ["", ";;", "\"", "\n", "§"] {
        assert!(parse_delimiter(bad).is_err(), "{bad:?}");
    }
}

fn parse(args: &[&str]) -> Result<Args, clap::Error> {
    use clap::{Args as _, FromArgMatches as _};
    let command = Args::augment_args(clap::Command::new("import").no_binary_name(true));
    command.try_get_matches_from(args).map(|m| Args::from_arg_matches(&m).unwrap())
}

#[test]
fn legacy_flags_are_accepted() {
    let args =
        parse(&["--zk_cluster=a:1,b:2", "--zk_root_path", "/x", "--table", "t", "-"]).unwrap();
    assert_eq!((args.of.at.nameservers.len(), args.of.at.cluster.as_deref()), (2, Some("/x")));
    assert!(parse(&["--table", "t"]).is_err());
    assert!(parse(&["--nameservers=a:1", "--table=t", "--batch=0"]).is_err());
    assert!(parse(&["--nameservers=a:1", "--table=t", "--quiet", "--progress"]).is_err());
}
