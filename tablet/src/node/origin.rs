//! Describes a replica for the files that it saves in `lost+found`.

use stela_engine::entry::{Content, Entry, hash};
use stela_engine::recovery::offset_index::{OffsetIndex, read_entries};
use stela_types::ids::{Offset, PartitionKey};

use crate::directory::lost_found::{ORIGIN_LEVEL, Origin, SharedPut};
use crate::node::Node;
use crate::replica::LocalReplica;

/// The number of entries before a divergence that are searched for a put.
const MAX_SHARED_PUT_DISTANCE: usize = 64;

impl Node {
    /// Returns the origin for the files that a replica is about to save, or `None` below format level 5.
    pub(crate) fn origin_of(&self, replica: &LocalReplica) -> Option<Origin> {
        (self.level() >= ORIGIN_LEVEL).then(|| Origin {
            save_id: rand::random::<u64>().max(1),
            saved_at: stela_common::clock::wall_ms(),
            table: replica.store.table().as_ref().clone(),
            applied: replica.applied,
            skipped_puts: replica.skipped_puts.clone(),
            shares_no_rows: false,
            shared_put: None,
        })
    }

    /// Completes an origin for the entries after `common`, the last one that the other replica has too.
    pub(crate) fn record_divergence(
        &self,
        origin: &mut Origin,
        key: PartitionKey,
        offset_index: &OffsetIndex,
        common: Offset,
    ) {
        // Only a table that replaces rows records the last shared put. It is searched for backwards from `common`.
        if !origin.table.options.replace.is_nothing() {
            let mut shared = (1..=common.0).rev().take(MAX_SHARED_PUT_DISTANCE).map(Offset);
            origin.shared_put =
                shared.find_map(|offset| self.identify_put(origin, key, offset_index, offset));
        }

        origin.skipped_puts.forget_up_to(common);
    }

    /// Identifies the put at `offset` by its first stored row. Returns `None` if the entry is unreadable or not a put,
    /// if it stored nothing, or if that row is not in the first index.
    fn identify_put(
        &self,
        origin: &Origin,
        key: PartitionKey,
        offset_index: &OffsetIndex,
        offset: Offset,
    ) -> Option<SharedPut> {
        let mut records = read_entries(&self.log, offset_index, key, offset, offset, 0).ok()?;
        let record = records.pop()?;
        let entry = Entry::parse(record.body()).ok()?;
        let Content::Rows(rows) = entry.content() else { return None };

        let mut row = Origin::stored_rows(Some(origin), offset, rows).next()?;
        let first = row.dimensions.find(|dimension| dimension.index == 0)?;
        Some(SharedPut {
            offset,
            key_hash: hash(first.key),
            ts: first.ts,
            value_hash: hash(row.value),
        })
    }
}
