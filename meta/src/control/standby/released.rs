//! Checks that the messages between the nameservers of a primary and a standby are read and written as in released
//! versions (`docs/internals/compatibility.md`). They include hashes that both sides compare.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_meta_state::standby::{CatalogVersion, Membership, Site, StandbyGroup};
use stela_meta_state::standby_catalog::Catalog;
use stela_proto::{common, standby as pb};
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::revisions::Revisions;
use stela_standby::role::Role;
use stela_types::access::{ALL, Role as UserRole, User};
use stela_types::defaults::TableDefaults;
use stela_types::ids::{StreamId, TableId};
use stela_types::schema::{Column, ColumnType, Index, SplitCounts, Table, TimeUnit, Ttl};

use super::wire;

const FILE: &str = "nameserver.txt";
const EAST: ClusterId = ClusterId(u64::MAX - 1);
const WEST: ClusterId = ClusterId(2);

fn generation() -> Generation {
    Generation::first(WEST).after_failover(WEST).after_switchover(EAST)
}

fn membership(users: bool) -> Membership {
    let site = |alias: &str| Site {
        alias: alias.into(),
        name: "openmldb".into(),
        seeds: vec![format!("{alias}:6527")],
        nameservers: vec![format!("{alias}-1:6527"), format!("{alias}-2:6527")],
    };
    let sites = BTreeMap::from([(EAST, site("east")), (WEST, site("west"))]);
    Membership { sites, databases: BTreeSet::from(["db1".into()]), users }
}

fn catalog(with_users: bool) -> Catalog {
    let stream = StreamId(u64::MAX - 2);
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let index = Index {
        ts: Some("at".into()),
        ttl: Ttl::either(60, 5000),
        escaped: true,
        time_unit: Some(TimeUnit::Seconds),
        ..Index::new("card", &["card"])
    };
    let table = Table {
        tid: TableId(5),
        stream: Some(stream),
        db: "db1".into(),
        columns: vec![column("card", ColumnType::Varchar), column("at", ColumnType::BigInt)],
        indexes: vec![index],
        ..Table::new("t1", 8, 3)
    };
    let roles = BTreeMap::from([(ALL.into(), UserRole::Admin)]);
    let admin = User { password: "hash".into(), roles, ..User::default() };

    Catalog {
        version: CatalogVersion { generation: generation(), index: 70_000 },
        membership: membership(with_users),
        databases: BTreeSet::from(["db1".into()]),
        table_defaults: BTreeMap::new(),
        tables: BTreeMap::from([(stream, table)]),
        users: with_users.then(|| BTreeMap::from([("ann".into(), admin)])),
        revisions: Default::default(),
        repairing: BTreeSet::new(),
    }
}

/// Returns a catalog with the fields that level 5 added.
fn catalog_with_history() -> Catalog {
    let defaults = BTreeMap::from([("partitions".into(), "2".into())]);
    let defaults = TableDefaults::default().changed(&defaults).unwrap();
    let mut catalog = Catalog {
        table_defaults: BTreeMap::from([("db1".into(), defaults)]),
        revisions: Revisions::new(&[7, u64::MAX - 3]),
        ..catalog(false)
    };

    for (stream, table) in &mut catalog.tables {
        catalog.repairing.insert(*stream);
        table.ttl_changed = 1_700_000_000_009;
        table.split = Some(SplitCounts { initial: 4, target: 16 });
        table.options.split_size_mb = 4096;
    }
    catalog
}

/// Returns a catalog with the fields that level 6 added.
fn catalog_with_replica_counts() -> Catalog {
    let mut catalog = catalog(false);
    for table in catalog.tables.values_mut() {
        table.declared_replicas = 5;
        table.options.min_insync = 2;
        table.options.min_insync_majority = true;
    }
    catalog
}

#[test]
fn catalog_matches_the_released_encoding() {
    let samples = |level| {
        let mut samples = vec![("users".into(), catalog(true)), ("tables".into(), catalog(false))];
        samples.extend((level >= 5).then(|| ("history".into(), catalog_with_history())));
        samples.extend((level >= 6).then(|| ("replicas".into(), catalog_with_replica_counts())));
        samples
    };
    let write = |catalog: &Catalog| wire::encode_catalog(catalog).encode_to_vec();
    let read = |bytes: &[u8]| {
        let message = pb::Catalog::decode(bytes).map_err(|e| e.to_string())?;
        wire::decode_catalog(message, generation()).map_err(|e| e.to_string())
    };
    assert_golden_round_trip(FILE, "Catalog", since_level(4, samples), write, read);
}

/// Tablets and clients receive the role.
#[test]
fn role_matches_the_released_encoding() {
    let message = |role| {
        let reconciled = generation().lineage;
        let membership = membership(false);
        wire::role(&StandbyGroup { group: 7, role, membership, mirrored: None, reconciled })
    };
    let mut draining = Role::new(EAST, generation());
    draining.begin_switchover(WEST).unwrap();
    let standby = Role::new(WEST, generation());

    let samples =
        |_| vec![("draining".into(), message(draining)), ("standby".into(), message(standby))];
    let write = common::ReplicationRole::encode_to_vec;
    let read = |bytes: &[u8]| common::ReplicationRole::decode(bytes);
    assert_golden_round_trip(FILE, "ReplicationRole", since_level(4, samples), write, read);
}
