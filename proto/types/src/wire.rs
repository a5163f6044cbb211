//! Converts between the generated message types and the types of this crate. Messages are untrusted input, so an
//! invalid value results in [`Malformed`].

use std::collections::BTreeSet;

use stela_proto::common as pb;
use stela_proto::nameserver as ns;

pub use crate::code::Malformed;
use crate::code::{Code, Refusal};
use crate::eligibility::{Eligibility, EntryId};
use crate::history::{Before, IndexBefore};
use crate::ids::{
    Epoch, Incarnation, PartitionId, PartitionKey, StreamId, TableId, TabletId, Version,
};
use crate::schema::{
    Added, Column, ColumnSource, ColumnSources, ColumnType, Hidden, Index, Options, SplitCounts,
    Table, Ttl, TtlKind,
};
use crate::split::SplitPoint;

/// Returns the status of a successful request.
#[must_use]
pub fn ok() -> Option<pb::Status> {
    Some(pb::Status { code: 0, msg: Code::Ok.text().into() })
}

/// The status message of a successful put that stored nothing because all rows already existed.
pub const EXISTED: &str = "exists but ignore";

/// Converts an error to a status.
#[must_use]
pub fn refused(refusal: &Refusal) -> Option<pb::Status> {
    Some(pb::Status { code: refusal.code as i32, msg: refusal.text.clone() })
}

/// Converts a status to a result. A missing status or an unknown code is reported as malformed, and the message of an
/// unknown code is preserved.
///
/// # Errors
/// Returns the error in the status.
pub fn outcome(status: Option<&pb::Status>) -> Result<(), Refusal> {
    let status = status.ok_or(Malformed("status"))?;
    match Code::from_number(status.code) {
        Some(Code::Ok) => Ok(()),
        Some(code) => Err(Refusal::new(code, status.msg.clone())),
        None => Err(Refusal::new(Code::Malformed, format!("code {}: {}", status.code, status.msg))),
    }
}

/// Appends a page of tables to `listing`. Returns the table after which the next page starts, or `None` after the last
/// page.
///
/// A nameserver of the first release returns all tables in every reply, so tables that are already in `listing` are
/// skipped.
pub fn add_tables(
    listing: &mut ns::ShowTableReply,
    page: ns::ShowTableReply,
) -> Option<ns::TableName> {
    listing.status = page.status;
    listing.index = page.index;
    listing.cluster_id = page.cluster_id;
    listing.level = page.level;

    let last = page.tables.last().and_then(|row| row.table.as_ref());
    let last = last.map(|table| ns::TableName {
        db: table.db.clone(),
        name: table.name.clone(),
        tid: table.tid,
    });
    if page.more {
        listing.tables.extend(page.tables);
        return last;
    }

    let tid = |row: &ns::TableRow| row.table.as_ref().map(|table| table.tid);
    let listed_tids: BTreeSet<Option<u32>> = listing.tables.iter().map(tid).collect();
    listing.tables.extend(page.tables.into_iter().filter(|row| !listed_tids.contains(&tid(row))));
    None
}

/// Returns whether a call failed because the connection was refused, in which case the server certainly did not receive
/// the request.
#[cfg(feature = "transport")]
#[must_use]
pub fn connection_refused(status: &tonic::Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let io_error = error.downcast_ref::<std::io::Error>();
        if io_error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// A member of an in-sync set. Membership belongs to one incarnation of a tablet process (R8).
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct Member {
    /// The tablet that hosts the replica.
    pub tablet: TabletId,
    /// The incarnation of the tablet process.
    pub incarnation: Incarnation,
    /// Whether the replica cannot prove that it still has every entry that it acknowledged (R14).
    pub untrusted: bool,
}

/// The meta group's decisions about one partition, as sent to tablets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The partition.
    pub key: PartitionKey,
    /// The current epoch.
    pub epoch: Epoch,
    /// The Raft index of the last change, which increases with each change.
    pub version: Version,
    /// The leader of the current epoch.
    pub leader: TabletId,
    /// The incarnation of the leader's process, to which the epoch belongs (R1).
    pub leader_incarnation: Incarnation,
    /// The in-sync set.
    pub in_sync: Vec<Member>,
    /// The replicas, in placement order.
    pub replicas: Vec<TabletId>,
    /// The last epoch that started with an unclean election (R16), or 0 if there was none.
    pub last_unclean: Epoch,
    /// The number of unclean elections (R35).
    pub uncleans: u64,
    /// The tablet that surrendered leadership in a planned switch before this epoch (R12).
    pub surrendered: Option<TabletId>,
    /// The replicas that are excluded from elections, by an operator or because `auto_failover` is off (R22).
    pub held: Vec<TabletId>,
    /// A number for the zone of each replica, in the order of `replicas`. It is 0 for a replica without a zone, and the
    /// list is empty if no replica has one.
    pub zones: Vec<u32>,
    /// The replicas outside the in-sync set that may still lead (R46).
    pub eligibility: Eligibility,
    /// The split that has created this partition, if any, and then its own splits (S3).
    pub split_points: Vec<SplitPoint>,
    /// The number of replicas that are being added, and do not count towards a majority yet (R36c).
    pub new_replicas: u32,
}

impl View {
    /// Returns the number of replicas of which `min_insync=majority` needs a majority.
    #[must_use]
    pub fn counted_replicas(&self) -> usize {
        self.replicas.len().saturating_sub(self.new_replicas as usize)
    }

    /// Returns the last entry that `child` shares with its parent. One of the two must be this partition.
    #[must_use]
    pub fn split_point(&self, child: PartitionId) -> Option<EntryId> {
        self.split_points.iter().find(|point| point.child == child).map(|point| point.last)
    }

    /// Returns the number of distinct zones of the given replicas. It is at least 1, because replicas without a zone
    /// are in some zone too.
    #[must_use]
    pub fn zone_count(&self, tablets: impl IntoIterator<Item = TabletId>) -> usize {
        let zone_of =
            |tablet| self.zones.get(self.replicas.iter().position(|replica| *replica == tablet)?);
        let zones = tablets.into_iter().filter_map(zone_of).filter(|zone| **zone != 0);
        zones.collect::<BTreeSet<_>>().len().max(1)
    }
}

impl From<&Member> for pb::Member {
    fn from(member: &Member) -> Self {
        Self {
            tablet: member.tablet.0,
            incarnation: member.incarnation.0,
            untrusted: member.untrusted,
        }
    }
}

impl From<&pb::Member> for Member {
    fn from(member: &pb::Member) -> Self {
        Self {
            tablet: TabletId(member.tablet),
            incarnation: Incarnation(member.incarnation),
            untrusted: member.untrusted,
        }
    }
}

impl From<&View> for pb::Partition {
    fn from(view: &View) -> Self {
        Self {
            tid: view.key.tid.0,
            pid: view.key.pid.0,
            epoch: view.epoch.0,
            version: view.version.0,
            leader: view.leader.0,
            leader_incarnation: view.leader_incarnation.0,
            in_sync: view.in_sync.iter().map(Into::into).collect(),
            replicas: view.replicas.iter().map(|tablet| tablet.0).collect(),
            last_unclean: view.last_unclean.0,
            uncleans: view.uncleans,
            surrendered: view.surrendered.map_or(0, |tablet| tablet.0),
            held: view.held.iter().map(|tablet| tablet.0).collect(),
            zones: view.zones.clone(),
            eligible: view.eligibility.replicas.iter().map(|tablet| tablet.0).collect(),
            commit_limit: view.eligibility.commit_limit.map(Into::into),
            awaits_fencing: view.eligibility.awaits_fencing,
            split_points: view.split_points.iter().copied().map(Into::into).collect(),
            new_replicas: view.new_replicas,
        }
    }
}

impl TryFrom<&pb::Partition> for View {
    type Error = Malformed;

    fn try_from(partition: &pb::Partition) -> Result<Self, Malformed> {
        if partition.in_sync.is_empty() {
            return Err(Malformed("partition.in_sync"));
        }
        if partition.epoch == 0 {
            return Err(Malformed("partition.epoch"));
        }

        Ok(Self {
            key: PartitionKey { tid: TableId(partition.tid), pid: PartitionId(partition.pid) },
            epoch: Epoch(partition.epoch),
            version: Version(partition.version),
            leader: TabletId(partition.leader),
            leader_incarnation: Incarnation(partition.leader_incarnation),
            in_sync: partition.in_sync.iter().map(Into::into).collect(),
            replicas: partition.replicas.iter().map(|tablet| TabletId(*tablet)).collect(),
            last_unclean: Epoch(partition.last_unclean),
            uncleans: partition.uncleans,
            surrendered: (partition.surrendered != 0).then_some(TabletId(partition.surrendered)),
            held: partition.held.iter().map(|tablet| TabletId(*tablet)).collect(),
            zones: partition.zones.clone(),
            eligibility: Eligibility {
                replicas: partition.eligible.iter().copied().map(TabletId).collect(),
                commit_limit: partition.commit_limit.map(Into::into),
                awaits_fencing: partition.awaits_fencing,
            },
            split_points: partition.split_points.iter().copied().map(Into::into).collect(),
            new_replicas: partition.new_replicas,
        })
    }
}

const COLUMN_TYPES: [(ColumnType, pb::ColumnType); 9] = [
    (ColumnType::Bool, pb::ColumnType::Bool),
    (ColumnType::SmallInt, pb::ColumnType::Smallint),
    (ColumnType::Int, pb::ColumnType::Int),
    (ColumnType::BigInt, pb::ColumnType::Bigint),
    (ColumnType::Float, pb::ColumnType::Float),
    (ColumnType::Double, pb::ColumnType::Double),
    (ColumnType::Varchar, pb::ColumnType::Varchar),
    (ColumnType::Date, pb::ColumnType::Date),
    (ColumnType::Timestamp, pb::ColumnType::Timestamp),
];

const TTL_KINDS: [(TtlKind, pb::TtlKind); 4] = [
    (TtlKind::Absolute, pb::TtlKind::Absolute),
    (TtlKind::Latest, pb::TtlKind::Latest),
    (TtlKind::AbsAndLat, pb::TtlKind::AbsAndLat),
    (TtlKind::AbsOrLat, pb::TtlKind::AbsOrLat),
];

impl From<&Column> for pb::Column {
    fn from(column: &Column) -> Self {
        let kind = COLUMN_TYPES
            .iter()
            .find(|(ours, _)| *ours == column.kind)
            .map_or(0, |(_, wire)| *wire as i32);
        Self { name: column.name.clone(), r#type: kind, not_null: column.not_null }
    }
}

impl TryFrom<&pb::Column> for Column {
    type Error = Malformed;

    fn try_from(column: &pb::Column) -> Result<Self, Malformed> {
        let &(kind, _) = COLUMN_TYPES
            .iter()
            .find(|(_, wire)| *wire as i32 == column.r#type)
            .ok_or(Malformed("column.type"))?;
        Ok(Self { name: column.name.clone(), kind, not_null: column.not_null })
    }
}

/// Encodes a TTL as a message.
#[must_use]
pub fn ttl(ttl: &Ttl) -> pb::Ttl {
    let kind =
        TTL_KINDS.iter().find(|(ours, _)| *ours == ttl.kind).map_or(0, |(_, wire)| *wire as i32);
    pb::Ttl { kind, abs: ttl.abs, lat: ttl.lat }
}

/// Decodes a TTL from a message.
///
/// # Errors
/// Fails if the TTL kind is unknown.
pub fn ttl_of(ttl: &pb::Ttl) -> Result<Ttl, Malformed> {
    let &(kind, _) =
        TTL_KINDS.iter().find(|(_, wire)| *wire as i32 == ttl.kind).ok_or(Malformed("ttl.kind"))?;
    Ok(Ttl { kind, abs: ttl.abs, lat: ttl.lat })
}

impl From<&Index> for pb::Index {
    fn from(index: &Index) -> Self {
        Self {
            name: index.name.clone(),
            columns: index.columns.clone(),
            ts_column: index.ts.clone().unwrap_or_default(),
            ttl: Some(ttl(&index.ttl)),
            deleted: index.deleted,
            version: index.added.version,
            filling: index.added.filling,
            escaped: index.escaped,
            time_unit: index.time_unit.map(|unit| unit.to_string()).unwrap_or_default(),
        }
    }
}

impl TryFrom<&pb::Index> for Index {
    type Error = Malformed;

    fn try_from(index: &pb::Index) -> Result<Self, Malformed> {
        Ok(Self {
            name: index.name.clone(),
            columns: index.columns.clone(),
            ts: (!index.ts_column.is_empty()).then(|| index.ts_column.clone()),
            ttl: ttl_of(&index.ttl.unwrap_or_default())?,
            deleted: index.deleted,
            added: Added { version: index.version, filling: index.filling },
            escaped: index.escaped,
            time_unit: match index.time_unit.as_str() {
                "" => None,
                unit => Some(unit.parse().map_err(|_| Malformed("index.time_unit"))?),
            },
        })
    }
}

impl From<&Table> for pb::Table {
    fn from(table: &Table) -> Self {
        Self {
            tid: table.tid.0,
            db: table.db.clone(),
            name: table.name.clone(),
            columns: table.columns.iter().map(Into::into).collect(),
            indexes: table.indexes.iter().map(Into::into).collect(),
            partition_num: table.partition_num,
            replica_num: table.replica_num,
            created_index: table.created_index,
            added_columns: table.added_columns,
            // In the message, 0 means that the table is not hidden, so both times must be at least 1.
            dropped: match table.hidden {
                Some(Hidden::Dropped(dropped_at)) => dropped_at.max(1),
                Some(Hidden::Restoring(_)) | None => 0,
            },
            restoring: match table.hidden {
                Some(Hidden::Restoring(since)) => since.max(1),
                Some(Hidden::Dropped(_)) | None => 0,
            },
            created: table.created,
            before: table.before.iter().map(Into::into).collect(),
            stream: table.stream.map_or(0, |stream| stream.0),
            ttl_changed: table.ttl_changed,
            column_sources: encode_sources(&table.column_sources),
            initial_partition_num: table.split.map_or(0, |split| split.initial),
            target_partition_num: table.split.map_or(0, |split| split.target),
            declared_replicas: table.declared_replicas,
            ..table.options.to_wire()
        }
    }
}

impl TryFrom<&pb::Table> for Table {
    type Error = Malformed;

    fn try_from(table: &pb::Table) -> Result<Self, Malformed> {
        Ok(Self {
            tid: TableId(table.tid),
            db: table.db.clone(),
            name: table.name.clone(),
            columns: table.columns.iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            indexes: table.indexes.iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            partition_num: table.partition_num,
            replica_num: table.replica_num,
            options: Options::from_wire(table)?,
            created_index: table.created_index,
            // The client that creates a table could send any number.
            added_columns: table
                .added_columns
                .min(u32::try_from(table.columns.len()).unwrap_or(u32::MAX)),
            hidden: match (table.dropped, table.restoring) {
                (0, 0) => None,
                (0, since) => Some(Hidden::Restoring(since)),
                (dropped_at, _) => Some(Hidden::Dropped(dropped_at)),
            },
            created: table.created,
            before: table.before.iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            stream: (table.stream != 0).then_some(StreamId(table.stream)),
            ttl_changed: table.ttl_changed,
            column_sources: decode_sources(&table.column_sources)?,
            declared_replicas: table.declared_replicas,
            split: (table.initial_partition_num != 0).then_some(SplitCounts {
                initial: table.initial_partition_num,
                target: table.target_partition_num,
            }),
        })
    }
}

impl From<&Before> for pb::TableBefore {
    fn from(before: &Before) -> Self {
        let index = |index: &IndexBefore| pb::Index {
            ttl: Some(ttl(&index.ttl)),
            deleted: index.deleted,
            filling: index.filling,
            ..Default::default()
        };
        let indexes = before.indexes.iter().map(index).collect();
        let name = before.name.clone();
        let dropped = before.dropped;
        Self { until: before.until, columns: before.columns, indexes, name, dropped }
    }
}

impl TryFrom<&pb::TableBefore> for Before {
    type Error = Malformed;

    fn try_from(before: &pb::TableBefore) -> Result<Self, Malformed> {
        let index = |index: &pb::Index| {
            let Index { ttl, deleted, added, .. } = index.try_into()?;
            Ok(IndexBefore { ttl, deleted, filling: added.filling })
        };
        let indexes = before.indexes.iter().map(index).collect::<Result<_, Malformed>>()?;
        let name = before.name.clone();
        let dropped = before.dropped;
        Ok(Self { until: before.until, columns: before.columns, indexes, name, dropped })
    }
}

/// Encodes the sources of columns.
#[must_use]
pub fn encode_sources(sources: &ColumnSources) -> Vec<pb::ColumnSource> {
    let encode = |(column, source): (&String, &ColumnSource)| pb::ColumnSource {
        column: column.clone(),
        name: source.name.clone(),
        is_tag: source.is_tag,
    };
    sources.iter().map(encode).collect()
}

/// Decodes the sources of columns.
///
/// # Errors
/// Fails if a name is longer than any from which the name of a column can result.
pub fn decode_sources(sources: &[pb::ColumnSource]) -> Result<ColumnSources, Malformed> {
    let decode = |pb::ColumnSource { column, name, is_tag }| {
        if name.chars().count() > crate::schema::limits::NAME {
            return Err(Malformed("column_sources"));
        }
        Ok((column, ColumnSource { name, is_tag }))
    };
    sources.iter().cloned().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Ack, OptionChanges, Read, Replace, Sync};

    /// Regression test: adding a column to such a table crashed a nameserver built with overflow checks. Other builds
    /// counted the new column as an original one.
    #[test]
    fn added_column_count_is_capped_at_the_column_count() {
        let sent = pb::Table { added_columns: u32::MAX, ..(&Table::new("t", 1, 2)).into() };
        assert_eq!(Table::try_from(&sent).map(|table| table.added_columns), Ok(0));
    }

    /// Every option has a non-default value, so the test detects an option that the message omits.
    #[test]
    fn every_option_of_a_table_is_sent() {
        let ack = Ack::Leader;
        let sync = Sync::Interval(100);
        let read = Read::Confirm;
        let options = Options {
            ack,
            sync,
            min_insync: 2,
            read,
            replace: Replace::Time,
            ..Options::default()
        };
        let table = Table { options, ..Table::new("t", 1, 2) };
        assert_eq!(Table::try_from(&pb::Table::from(&table)), Ok(table.clone()));

        for hidden in [Hidden::Dropped(7), Hidden::Restoring(8)] {
            let table = Table { hidden: Some(hidden), ..table.clone() };
            assert_eq!(Table::try_from(&pb::Table::from(&table)), Ok(table));
        }

        let ttl = Ttl { abs: 4, ..Ttl::default() };
        let indexes = vec![IndexBefore { ttl, deleted: true, filling: true }];
        let before = Before { until: 5, columns: 6, indexes, name: "b".into(), dropped: 7 };
        let before = vec![before];
        let table = Table { created: 3, before, ..table };
        assert_eq!(Table::try_from(&pb::Table::from(&table)), Ok(table));

        let ack = Some(ack);
        let sync = Some(sync);
        let read = Some(read);
        let changes =
            OptionChanges { ack, sync, min_insync: Some(2), read, ..OptionChanges::default() };
        let changed = Options { replace: Replace::Nothing, ..options };
        assert_eq!(changes.apply(Options::default()), changed);

        let none = OptionChanges::default();
        assert_eq!(none.apply(options), options);
        for changes in [changes, none] {
            assert_eq!(OptionChanges::try_from(&ns::SetTableRequest::from(&changes)), Ok(changes));
        }
    }
}
