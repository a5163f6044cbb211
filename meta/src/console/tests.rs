//! Tests of the console's JSON, using metadata built from commands.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stela_doctor::diagnosis::Verdict;
use stela_meta_state::command::{Batch, Command, Proposal, Register};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
use stela_types::schema::Table;

use super::cluster_view::{LocalView, answer};
use super::live::{LiveStatus, PartitionStats};

fn apply(state: &mut State, command: Command) -> Reply {
    let index = state.applied + 1;
    let proposal = Proposal { request: None, now: 1_000, command };
    state.apply(index, &Batch { commands: vec![proposal] }).remove(0)
}

/// Registers the tablets `a:1`, `a:2` and so on.
fn tablets(state: &mut State, number: u64) -> Vec<TabletId> {
    let register = |n: u64| Register {
        endpoint: format!("a:{n}"),
        starts: vec![Incarnation(n)],
        dir_uuid: format!("d{n}"),
        boot_id: "b".into(),
        ..Default::default()
    };
    let registered = (1..=number).map(|n| match apply(state, Command::Register(register(n))) {
        Reply::Registered(id) => id,
        other => panic!("{other:?}"),
    });
    registered.collect()
}

fn create(state: &mut State, name: &str, placement: Vec<Vec<TabletId>>) {
    let partitions = placement.len();
    let replicas = placement[0].len();
    let table = Table::new(name, partitions.try_into().unwrap(), replicas.try_into().unwrap());
    let reply = apply(state, Command::CreateTable { table, placement });
    assert!(matches!(reply, Reply::Created(_)), "{reply:?}");
}

/// Returns a live status in which every partition is served and has 10 entries.
fn live(state: &State) -> LiveStatus {
    let metrics = PartitionStats {
        serving: true,
        offset: Some(10),
        rows: 8,
        disk: 500,
        memory: 96,
        ..Default::default()
    };
    let partitions: BTreeMap<PartitionKey, PartitionStats> =
        state.partitions.keys().map(|key| (*key, metrics.clone())).collect();
    let member = |n, leader| pb::MemberRow {
        id: n,
        endpoint: format!("n:{n}"),
        voter: true,
        leader,
        answers: true,
        behind: Some(0),
    };
    let versions = state.tablets.keys().map(|id| (*id, "1.2+a".to_owned())).collect();
    let members = vec![member(1, true), member(2, false)];
    LiveStatus { partitions, members, versions, ..LiveStatus::default() }
}

fn shown(state: &State, live: &LiveStatus) -> Value {
    let versions = [("n:1".to_owned(), "1.2+b".to_owned())].into();
    let endpoint = "n:2".into();
    let cluster = "c".into();
    let here = LocalView { now: 61_000, endpoint, cluster, versions, ..LocalView::default() };
    serde_json::to_value(answer(state, live, here, Verdict::unknown("no doctor"))).unwrap()
}

#[test]
fn a_healthy_cluster() {
    let mut state = State::default();
    let t = tablets(&mut state, 2);
    create(&mut state, "<b>t", vec![vec![t[0], t[1]], vec![t[1], t[0]]]);

    let shown = shown(&state, &live(&state));
    assert_eq!(shown["standby_of"], Value::Null, "{shown}");
    assert_eq!((&shown["endpoint"], &shown["at"]), (&json!("n:2"), &json!(61_000)));

    let table = json!({
        "db": "", "name": "<b>t", "replicas": 2, "partitions": [2, 0, 0, 0], "rows": 16, "memory": 192, "entries": 20,
        "survives": null, "disk": 1000, "tid": 1,
        "map": {"states": "00", "replicas": [[0, 1], [1, 0]], "offsets": [10, 10], "reasons": []},
    });
    assert_eq!(shown["tables"], json!({"rows": [table], "all": 1}));
    let tablet = json!({
        "endpoint": "a:1", "healthy": true, "age_ms": 60_000, "leads": 1, "follows": 1, "leaving": false,
        "unreachable": "", "version": "1.2+a", "zone": "", "host": "", "disk": null,
    });
    assert_eq!(shown["tablets"]["rows"][0], tablet);
    let leader = json!({
        "endpoint": "n:1", "leads": true, "votes": true, "answers": true, "behind": 0, "version": "1.2+b",
        "zone": "", "host": "",
    });
    assert_eq!(shown["nameservers"][0], leader);
}

#[test]
fn survival_and_failure_domains_come_from_the_leader() {
    let mut state = State::default();
    let t = tablets(&mut state, 2);
    create(&mut state, "reported", vec![t.clone()]);
    create(&mut state, "unreported", vec![t]);
    let at =
        |zone: &str| Some(stela_proto::common::Locality { zone: zone.into(), host: "h".into() });
    let reply = pb::ShowPlacementReply {
        tablets: vec![pb::TabletPlacement {
            endpoint: "a:2".into(),
            locality: at("east"),
            ..Default::default()
        }],
        nameservers: vec![pb::NameserverPlacement {
            endpoint: "n:1".into(),
            locality: at("west"),
            ..Default::default()
        }],
        tables: vec![pb::TablePlacement {
            name: "reported".into(),
            survives: pb::Survival::SurvivesZone.into(),
            ..Default::default()
        }],
        quorum_survives: pb::Survival::SurvivesHost.into(),
        ..Default::default()
    };

    let shown = shown(&state, &LiveStatus { placement: reply.into(), ..live(&state) });
    for (path, expected) in [
        ("/quorum_survives", json!("host")),
        ("/tables/rows/0/survives", json!("zone")),
        ("/tables/rows/1/survives", json!(null)),
        ("/tablets/rows/1/zone", json!("east")),
        ("/tablets/rows/1/host", json!("h")),
        ("/nameservers/0/zone", json!("west")),
    ] {
        assert_eq!(shown.pointer(path), Some(&expected), "{path}");
    }
}

#[test]
fn failed_tablet_leaves_partitions_under_replicated_or_leaderless() {
    let mut state = State::default();
    let t = tablets(&mut state, 2);
    create(&mut state, "copied", vec![vec![t[0], t[1]]]);
    create(&mut state, "single", vec![vec![t[0]], vec![t[1]]]);
    let mut live = live(&state);

    apply(&mut state, Command::Offline { tablet: t[1], incarnation: Incarnation(2), auto: true });
    let lost = live.partitions.get_mut(&PartitionKey::new(2, 1)).unwrap();
    *lost = PartitionStats { waits: "waits for a:2".into(), ..PartitionStats::default() };
    let shown = shown(&state, &live);

    let map = |table: usize| &shown["tables"]["rows"][table]["map"];
    assert_eq!((&map(0)["states"], &map(0)["replicas"]), (&json!("1"), &json!([[0, -2]])));
    assert_eq!((&map(1)["states"], &map(1)["replicas"]), (&json!("03"), &json!([[0], [-2]])));
    assert_eq!(map(1)["reasons"], json!([[1, "waits for a:2"]]));
    assert_eq!(shown["tables"]["rows"][1]["entries"], json!(null));
    assert_eq!(shown["partitions"], json!([1, 1, 0, 1]));
    assert_eq!(shown["tablets"]["rows"][1]["healthy"], false);
}

#[test]
fn without_a_leading_nameserver_the_metadata_is_shown() {
    let mut state = State::default();
    let t = tablets(&mut state, 1);
    create(&mut state, "t", vec![t.clone()]);
    let live = LiveStatus { missing: Some("nobody answers".into()), ..LiveStatus::default() };
    let shown = shown(&state, &live);
    assert_eq!(shown["tables"]["rows"][0]["map"]["states"], "0");
    assert_eq!(shown["tables"]["rows"][0]["map"]["offsets"], json!([null]));
    assert_eq!(shown["tables"]["rows"][0]["rows"], json!(null), "not 0");
}

#[test]
fn response_size_is_bounded() {
    let mut state = State::default();
    let t = tablets(&mut state, 3);
    create(
        &mut state,
        "large",
        (0..1_000).map(|n| vec![t[n % 3], t[(n + 1) % 3], t[(n + 2) % 3]]).collect(),
    );
    let bytes = shown(&state, &live(&state)).to_string().len();
    assert!(bytes < 20_000, "{bytes} bytes");

    for n in 0..400 {
        create(&mut state, &format!("t{n}"), vec![vec![t[0]]; 20]);
    }
    let mut live = live(&state);
    let last = live.partitions.values_mut().last().unwrap();
    *last = PartitionStats { waits: "waits for a:1".into(), ..PartitionStats::default() };

    let shown = shown(&state, &live);
    let tables = &shown["tables"];
    assert_eq!((&tables["all"], tables["rows"].as_array().unwrap().len()), (&json!(401), 300));
    assert_eq!(shown["partitions"], json!([8_999, 0, 0, 1]));
    let states = |row: &Value| row["map"]["states"].as_str().unwrap().to_owned();
    let squares: String = tables["rows"].as_array().unwrap().iter().map(states).collect();
    assert_eq!((squares.len(), squares.matches('3').count()), (4_000, 1));
    assert!(shown.to_string().len() < 150_000);
}

#[test]
fn every_file_that_the_page_loads_is_served_and_none_is_inline() {
    let served: Vec<&str> = super::FILES.iter().map(|(path, ..)| *path).collect();
    let mut loaded = 0;
    for (path, _, text) in super::FILES {
        let named = text.split('"').filter_map(|word| match word.strip_prefix("./") {
            Some(name) => Some(format!("/console/{name}")),
            None => word.starts_with("console/").then(|| format!("/{word}")),
        });
        assert!(!text.contains("\"/console"), "{path} has an absolute URL");
        for name in named {
            assert!(served.contains(&name.as_str()), "{path} loads {name}");
            loaded += 1;
        }
        assert!(!text.contains("innerHTML") && !text.contains("style=\""), "{path}");
    }
    assert!(loaded > 5, "{loaded}");
}
