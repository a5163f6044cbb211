//! Converts the metadata of replication between clusters to and from messages.

use std::collections::BTreeMap;

use prost::Message as _;
use stela_meta_state::standby::{CatalogVersion, Membership, Site, StandbyGroup};
use stela_meta_state::standby_catalog::Catalog;
use stela_meta_state::state::State;
use stela_proto::{common, standby as pb};
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::revisions::Revisions;
use stela_standby::role::Mode;
use stela_types::ids::StreamId;
use stela_types::route::murmur64;
use stela_types::schema::Table;
use stela_types::wire::Malformed;

/// The position of a leader that is not in the list of endpoints.
const UNKNOWN_POSITION: u32 = u32::MAX;

/// Returns the role that is sent to tablets and clients.
pub(crate) fn role(replication: &StandbyGroup) -> common::ReplicationRole {
    let role = replication.role;
    let membership = &replication.membership;

    common::ReplicationRole {
        group: replication.group,
        cluster: role.cluster().0,
        generation: Some(role.generation().into()),
        successor: match role.mode() {
            Mode::Draining { successor } => Some(successor.0),
            Mode::Primary | Mode::Standby => None,
        },
        members: membership.sites.keys().map(|id| id.0).collect(),
        primary_alias: membership.alias_of(role.generation().primary),
        primary_nameservers: replication.primary().map(Site::addresses).unwrap_or_default(),
    }
}

pub(crate) fn encode_site(id: ClusterId, site: &Site) -> pb::Member {
    let Site { alias, name, seeds, nameservers } = site.clone();
    pb::Member { cluster: id.0, alias, name, seeds, nameservers }
}

pub(crate) fn decode_site(member: pb::Member) -> (ClusterId, Site) {
    let pb::Member { cluster, alias, name, seeds, nameservers } = member;
    (ClusterId(cluster), Site { alias, name, seeds, nameservers })
}

pub(crate) fn encode_membership(membership: &Membership) -> pb::Membership {
    pb::Membership {
        members: membership.sites.iter().map(|(id, site)| encode_site(*id, site)).collect(),
        databases: membership.databases.iter().cloned().collect(),
        users: membership.users,
    }
}

pub(crate) fn decode_membership(field: Option<pb::Membership>) -> Result<Membership, Malformed> {
    let pb::Membership { members, databases, users } = field.ok_or(Malformed("membership"))?;
    Ok(Membership {
        sites: members.into_iter().map(decode_site).collect(),
        databases: databases.into_iter().collect(),
        users,
    })
}

/// Returns a nonzero hash of a message's content.
fn hash(encoded: &[u8]) -> u64 {
    murmur64(encoded, 0).max(1)
}

pub(super) fn encode_catalog(catalog: &Catalog) -> pb::Catalog {
    let table_defaults = if catalog.table_defaults.is_empty() {
        String::new()
    } else {
        serde_json::to_string(&catalog.table_defaults).unwrap_or_default()
    };
    let users = catalog.users.as_ref().and_then(|users| serde_json::to_string(users).ok());

    let content = pb::Catalog {
        membership: Some(encode_membership(&catalog.membership)),
        databases: catalog.databases.iter().cloned().collect(),
        table_defaults,
        tables: catalog.tables.values().map(Into::into).collect(),
        users: users.unwrap_or_default(),
        revisions: catalog.revisions.ids().to_vec(),
        repairing: catalog.repairing.iter().map(|stream| stream.0).collect(),
        ..Default::default()
    };

    // The hash excludes the index, so that it changes only with the content.
    pb::Catalog { index: catalog.version.index, hash: hash(&content.encode_to_vec()), ..content }
}

pub(super) fn decode_catalog(
    message: pb::Catalog,
    generation: Generation,
) -> Result<Catalog, Malformed> {
    let membership = decode_membership(message.membership)?;
    let decode_table = |table: &common::Table| {
        let table = Table::try_from(table)?;
        let is_valid = table.check().is_ok() && membership.covers(&table.db);
        match table.stream {
            Some(stream) if is_valid => Ok((stream, table)),
            _ => Err(Malformed("catalog.tables")),
        }
    };

    let users = membership.users.then(|| serde_json::from_str(&message.users));
    let table_defaults = match message.table_defaults.as_str() {
        "" => BTreeMap::new(),
        json => serde_json::from_str(json).map_err(|_| Malformed("catalog.table_defaults"))?,
    };

    Ok(Catalog {
        version: CatalogVersion { generation, index: message.index },
        databases: message.databases.into_iter().filter(|db| membership.covers(db)).collect(),
        table_defaults,
        tables: message.tables.iter().map(decode_table).collect::<Result<_, _>>()?,
        users: users.transpose().map_err(|_| Malformed("catalog.users"))?,
        membership,
        revisions: Revisions::new(&message.revisions),
        repairing: message.repairing.into_iter().map(StreamId).collect(),
    })
}

/// Returns the leaders of a primary's replicated partitions.
pub(super) fn encode_routes(state: &State) -> pb::Routes {
    // Each leader is sent as a position in the list of endpoints.
    let positions: BTreeMap<_, u32> = state.tablets.keys().copied().zip(0..).collect();
    let route = |(stream, table): (StreamId, &Table)| {
        let leaders = state.partitions_of(table.tid).map(|(_, partition)| {
            positions.get(&partition.leader).copied().unwrap_or(UNKNOWN_POSITION)
        });
        common::SourceRoute { stream: stream.0, leaders: leaders.collect() }
    };

    let routes = common::SourceRoutes {
        endpoints: state.tablets.values().map(|tablet| tablet.endpoint.clone()).collect(),
        tables: state.replicated_tables().map(route).collect(),
    };
    pb::Routes {
        index: state.catalog_index(),
        hash: hash(&routes.encode_to_vec()),
        routes: Some(routes),
    }
}
