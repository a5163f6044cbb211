//! Tests composite keys on two kinds of index: one from before format level 3, whose keys are not escaped, and one with
//! escaped keys.

use stela_client::{
    Client as PublicClient, Code, Deletion, GivenKey, ReadFrom, TableHandle, WriteError,
};
use stela_proto::tablet as pb;
use stela_test_support::{Metadata, Nameserver, table_row};
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Table};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// A row of the test table: site, sensor, note and timestamp.
pub type Reading = (Option<String>, Option<String>, String, u64);

const INDEXES: [&str; 2] = ["old", "new"];

pub fn definition(partitions: u32, first: &str) -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let index = |name: &str, columns: &[&str], escaped| Index {
        ts: Some("at".into()),
        escaped,
        ..Index::new(name, columns)
    };
    let mut indexes = vec![
        index("old", &["site", "sensor"], false),
        index("new", &["site", "sensor"], true),
        index("old site", &["site"], false),
        index("new site", &["site"], true),
    ];
    indexes.sort_by_key(|index| index.name != first);
    let text = ColumnType::Varchar;
    let columns = vec![
        column("site", text),
        column("sensor", text),
        column("note", text),
        column("at", ColumnType::BigInt),
    ];
    Table { columns, indexes, ..plain_table(partitions, 1) }
}

pub struct Fixture {
    pub table: std::sync::Arc<TableHandle>,
    client: PublicClient,
    tablet: Client,
    /// The servers, which keep running for the lifetime of the fixture.
    running: (FakeNameserver, TabletHome, RunningTablet, Nameserver),
}

/// Starts a tablet that leads all partitions of the table, and connects a client to it.
pub async fn start_fixture(definition: &Table) -> Fixture {
    let tablets = FakeNameserver::start().await;
    tablets.change(|state| state.level = 3);
    let home = TabletHome::new(&tablets);
    let running = home.start().await;

    tablets.create(definition.into(), &[1]);
    tablets.elect(TID, 1, &[1]);
    for pid in 0..definition.partition_num {
        until("the leader serves", || tablets.report(1, TID, pid).serving).await;
    }

    let leaders = vec![&*running.endpoint; definition.partition_num as usize];
    let row = table_row(definition.into(), &leaders, &[&running.endpoint]);
    let clients = Nameserver::start(Metadata { tables: vec![row], ..Metadata::default() });
    let client = PublicClient::connect(clients.endpoint.as_str()).await.unwrap();
    let table = client.table("db", "t").await.unwrap();
    let tablet = running.client().await;
    Fixture { table, client, tablet, running: (tablets, home, running, clients) }
}

pub fn reading(site: Option<&str>, sensor: Option<&str>, note: &str, at: u64) -> Reading {
    (site.map(Into::into), sensor.map(Into::into), note.into(), at)
}

fn notes(rows: &[Reading]) -> Vec<&str> {
    rows.iter().map(|(_, _, note, _)| note.as_str()).collect()
}

#[tokio::test]
async fn composite_key_reads_exclude_rows_with_colliding_key() {
    let Fixture { table, running: _running, .. } = start_fixture(&definition(3, "old")).await;
    let mut rows = vec![
        reading(Some("a|b"), Some("c"), "first", 1),
        reading(Some("a|b"), Some("c"), "second", 5),
        reading(None, Some("c"), "null", 3),
        reading(Some("-"), Some("c"), "dash", 4),
    ];
    // Add more colliding rows than a single request reads.
    rows.extend((0..600).map(|n| reading(Some("a"), Some("b|c"), "other", 2 + n / 100)));
    table.put_all(&rows).await.unwrap();

    let ours = ("a|b", "c");
    let others = ("a", "b|c");
    for index in INDEXES {
        let newest: Option<Reading> = table.get(ours).index(index).await.unwrap();
        assert_eq!(newest.as_ref(), Some(&rows[1]), "{index}");
        assert_eq!(table.get(ours).index(index).until(4).await.unwrap().as_ref(), Some(&rows[0]));
        assert_eq!(table.get(ours).index(index).at(1).await.unwrap().as_ref(), Some(&rows[0]));
        assert_eq!(table.get::<Reading>(ours).index(index).at(4).await.unwrap(), None);
        let all: Vec<Reading> = table.scan(ours).index(index).await.unwrap();
        assert_eq!(notes(&all), ["second", "first"]);
        let count = async |key| table.count(key).index(index).await.unwrap();
        assert_eq!((count(ours).await, count(others).await), (2, 600));
        assert_eq!(table.count(others).index(index).start(3).until(4).await.unwrap(), 200);

        let first = table.scan::<Reading>(ours).index(index).limit(1).page().await.unwrap();
        assert_eq!(notes(&first.rows), ["second"]);
        let rest = table.scan::<Reading>(ours).index(index);
        let rest = rest.from_page(&first.next.unwrap()).unwrap().page().await.unwrap();
        assert_eq!((notes(&rest.rows), rest.next), (vec!["first"], None));

        let some = table.scan::<Reading>(ours).index(index).filter("note != 'second'").limit(1);
        assert_eq!(notes(&some.await.unwrap()), ["first"]);
        assert_eq!(table.count(ours).index(index).filter("note != 'second'").await.unwrap(), 1);
        for (keys, rows) in [([ours, ours], 2), ([ours, others], 602)] {
            let counted = table.aggregate_keys::<(u64, u64)>(keys).index(index).count();
            assert_eq!(counted.await.unwrap(), [(rows, 0)]);
        }

        let rows_at = async |site| table.scan::<Reading>((site, "c")).index(index).await.unwrap();
        assert_eq!(notes(&rows_at(None).await), ["null"]);
        assert_eq!(notes(&rows_at(Some("-")).await), ["dash"]);
        let (name, key) = table.key_of(&[("sensor", "c"), ("site", "null")]).unwrap();
        let by_columns: Vec<Reading> = table.scan(key).index(&name).await.unwrap();
        assert_eq!(notes(&by_columns), ["null"]);
    }

    // Keys as strings, which applications built on released versions use.
    let (name, key) = table.key_by(&[("sensor", "c"), ("site", "a|b")]).unwrap();
    assert_eq!((name.as_str(), key.as_str()), ("old", "a|b|c"));
    let (name, key) = table.key_by(&[("site", "-")]).unwrap();
    assert_eq!((name.as_str(), key.as_str()), ("old site", "-"));

    let scan_notes = async |key: GivenKey, index| {
        notes(&table.scan::<Reading>(key).index(index).await.unwrap()).join(" ")
    };
    let dash = GivenKey::Text("-".into());
    let null = GivenKey::Columns(vec![None]);
    assert_eq!(scan_notes(dash.clone(), "new site").await, "dash");
    assert_eq!(scan_notes(null.clone(), "new site").await, "null");
    assert_eq!(
        scan_notes(dash, "old site").await,
        "dash null",
        "must match the behaviour of released clients"
    );
    assert_eq!(scan_notes(null, "old site").await, "null");

    let newest: Vec<Result<Reading, _>> = futures::StreamExt::collect(table.newest()).await;
    let newest: Vec<Reading> = newest.into_iter().collect::<Result<_, _>>().unwrap();
    let mut newest_notes = notes(&newest);
    newest_notes.sort_unstable();
    assert_eq!(newest_notes, ["dash", "other", "second"]);
    let newest = table.newest_where::<Reading>("note in ('first', 'second')");
    assert_eq!(futures::StreamExt::collect::<Vec<_>>(newest).await, [Ok(rows[1].clone())]);
}

#[tokio::test]
async fn key_lookup_distinguishes_dash_from_null() {
    let Fixture { table, running: _running, .. } = start_fixture(&definition(1, "new site")).await;
    let rows = [reading(Some("-"), None, "dash", 1), reading(None, None, "null", 2)];
    table.put_all(&rows).await.unwrap();
    let (index, key) = table.key_by(&[("site", "-")]).unwrap();
    assert_eq!((index.as_str(), key.as_str()), ("new site", "-"));
    assert_eq!(table.get(key).index(&index).await.unwrap().as_ref(), Some(&rows[0]));
    assert!(table.key_by(&[("site", "null")]).unwrap_err().text.contains("None"));
    let (index, key) = table.key_of(&[("site", "null")]).unwrap();
    assert_eq!(table.get(key).index(&index).await.unwrap().as_ref(), Some(&rows[1]));
}

#[tokio::test]
async fn composite_key_delete_keeps_rows_with_colliding_key() {
    let Fixture { table, client, running: _running, .. } =
        start_fixture(&definition(3, "old")).await;
    for by in INDEXES {
        let rows = [
            reading(Some("a|b"), Some("c"), "old", 1),
            reading(Some("a|b"), Some("c"), "new", 7),
            reading(Some("a"), Some("b|c"), "other", 7),
        ];
        table.put_all(&rows).await.unwrap();
        let remaining = async |index| {
            let ours: Vec<Reading> = table.scan(("a|b", "c")).index(index).await.unwrap();
            let others: Vec<Reading> = table.scan(("a", "b|c")).index(index).await.unwrap();
            notes(&[ours, others].concat()).join(" ")
        };

        table.delete(("a|b", "c")).index(by).until(5).await.unwrap();
        for index in INDEXES {
            assert_eq!(remaining(index).await, "new other", "by {by}, in {index}");
        }
        assert_eq!(table.count("a|b").index("new site").await.unwrap(), 1);

        table.delete(("a|b", "c")).index(by).await.unwrap();
        for index in INDEXES {
            assert_eq!(remaining(index).await, "other", "by {by}, in {index}");
        }
        assert_eq!(table.count("a|b").index("old site").await.unwrap(), 0);

        // Without escapes, both column combinations have the same stored key, so deleting by that raw key removes all
        // rows.
        table.put_all(&rows).await.unwrap();
        let old = u32::try_from(table.schema().index("old").unwrap()).unwrap();
        client.delete(&table, old, b"a|b|c", Deletion::default()).await.unwrap();
        assert_eq!(remaining("old").await + &remaining("new").await, "");
    }
}

#[tokio::test]
async fn composite_key_watch_skips_rows_with_colliding_key() {
    let Fixture { table, running: _running, .. } = start_fixture(&definition(1, "old")).await;
    let watch = || table.watch::<Reading>().key(("a|b", "c"));
    let mut both = [watch().index("old").await.unwrap(), watch().index("new").await.unwrap()];
    let other = |at| reading(Some("a"), Some("b|c"), "other", at);
    let ours = |note, at| reading(Some("a|b"), Some("c"), note, at);
    table.put_all(&[other(1), ours("one", 2), other(3), ours("two", 4)]).await.unwrap();

    for (watched, index) in both.iter_mut().zip(INDEXES) {
        let first = watched.next().await.unwrap().unwrap();
        assert_eq!(first.row, ours("one", 2), "{index}");

        // A watch resumes right after the token's row, even if more rows follow it in the same put request.
        let token = first.token.to_string().parse().unwrap();
        let mut resumed = watch().index(index).after(token).await.unwrap();
        assert_eq!(resumed.next().await.unwrap().unwrap().row, ours("two", 4));
        assert_eq!(watched.next().await.unwrap().unwrap().row, ours("two", 4));
    }
}

#[tokio::test]
async fn put_if_newest_compares_only_rows_with_same_key_columns() {
    let ours = |at| reading(Some("a|b"), Some("c"), "ours", at);
    for (first, escaped) in [("new", true), ("old", false)] {
        let Fixture { table, running: _running, .. } = start_fixture(&definition(1, first)).await;
        // The tablet may not have learned the format level yet.
        let other = reading(Some("a"), Some("b|c"), "other", 5);
        put_first_row(&table, &other).await;
        let stored = table.put_if_newest(None, &ours(6)).await;
        match stored {
            Ok(stored) => assert!(stored && escaped),
            Err(WriteError::Refused(e)) => {
                assert!(!escaped && e.text.contains("other columns"), "{e}");
            }
            Err(e) => panic!("{e}"),
        }
        // A key that cannot collide is compared normally.
        let plain = |at| reading(Some("a"), Some("c"), "plain", at);
        assert!(table.put_if_newest(None, &plain(1)).await.unwrap());
        assert!(table.put_if_newest(Some(&plain(1)), &plain(2)).await.unwrap());
        assert!(!table.put_if_newest(Some(&plain(1)), &plain(3)).await.unwrap());
    }
}

/// Stores the first row of a key, retrying until the tablet's format level allows conditional puts.
async fn put_first_row(table: &TableHandle, row: &Reading) {
    loop {
        match table.put_if_newest(None, row).await {
            Err(WriteError::Refused(e)) if e.code == Code::LevelTooLow => {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            stored => return assert!(stored.unwrap()),
        }
    }
}

/// Released clients join the key columns without escaping them.
#[tokio::test]
async fn unescaped_keys_are_rejected_with_remedy() {
    let definition = definition(1, "old");
    let Fixture { table, client, mut tablet, running: _running } = start_fixture(&definition).await;
    let value = |site: &str, sensor: &str| {
        let [site, sensor, note] = [site, sensor, "n"].map(|text| Value::Varchar(text.into()));
        encode(&definition.columns, &[site, sensor, note, Value::BigInt(1)]).unwrap()
    };

    let mut put = async |site: &str, sensor: &str, indexes: &[u32]| {
        let key = |index: &u32| match definition.indexes[*index as usize].columns.len() {
            1 => site.to_owned(),
            _ => format!("{site}|{sensor}"),
        };
        let dimension = |index: &u32| pb::Dimension { index: *index, key: key(index).into() };
        let dimensions = indexes.iter().map(dimension).collect();
        let row = pb::Row { time: 1, dimensions, value: value(site, sensor).into() };
        let reply = tablet.put(crate::cluster::put(vec![row], (0, 0))).await;
        let (code, text) = code_and_text(&reply.status);
        (code, text.to_owned())
    };

    assert_eq!(put("a", "b-c", &[0, 1, 2, 3]).await.0, 0);
    // A row's index entries may go to different partitions. Each subset is rejected too, so that no partial row is
    // stored.
    for indexes in [&[0, 1, 2, 3][..], &[1], &[0]] {
        for (site, sensor) in [("a|b", "c"), ("a", r"\"), ("-", "c")] {
            let (code, text) = put(site, sensor, indexes).await;
            assert_eq!(code, Code::InvalidDimension as i32, "{site} {sensor}: {text}");
            assert!(text.ends_with("upgrade the client"), "{text}");
        }
    }

    table.put(&reading(Some("a|b"), Some("c"), "known", 1)).await.unwrap();
    let new = 1;
    let get = async |key: &'static str| {
        client.get(&table, new, key.as_bytes(), 0, ReadFrom::Leader).await
    };
    assert!(get("a|b-c").await.unwrap().is_some() && get(r"a\|b|c").await.unwrap().is_some());
    let refused = get("a|b|c").await.unwrap_err();
    assert!(refused.text.contains(r"write \| for |"), "{refused}");
    assert_eq!(table.count("a|b|c").index("new").await.unwrap_err().code, refused.code);
    assert_eq!(table.delete("a|b|c").index("new").await.unwrap_err().refusal().code, refused.code);
    let watched = table.watch::<Reading>().key("a|b|c").index("new").await;
    assert_eq!(watched.err().map(|e| e.code), Some(refused.code));

    // Deleting a row that was found through another index also fails, instead of silently leaving the row in this
    // index.
    let rows = vec![pb::DeletedRow {
        index: new,
        key: "a|b|c".into(),
        ts: Some(1),
        value: value("a|b", "c").into(),
    }];
    let delete = pb::DeleteRequest { target: target(0), rows, ..Default::default() };
    let reply = tablet.0.delete(delete).await.unwrap().into_inner();
    assert_eq!(code_and_text(&reply.status).0, refused.code as i32);
}
