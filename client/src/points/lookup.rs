//! Reads the stored versions of points. All points of one *slot*, which is a key and a timestamp, share a scan.

use bytes::Bytes;
use foldhash::HashMap;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use stela_types::code::Refusal;
use stela_types::point;

use super::{Point, PointWrite};
use crate::metering::Reserved;

const CONCURRENT_SCANS: usize = 32;
/// The limit on the points of one lookup, unless a single one is larger.
const MAX_LOOKUP_BYTES: usize = 4 << 20;
/// The limit on the points of one slot. Their memory is reserved only after their scan.
const MAX_SLOT_BYTES: usize = 1 << 20;

/// The stored rows of a point. Plain puts and version 0.4 may have stored several.
#[derive(Clone)]
pub(super) struct StoredPoint {
    pub(super) newest: Bytes,
    /// The merge of all rows.
    pub(super) union: Bytes,
    /// Whether the point has expired in the first index, and was found in another one.
    pub(super) is_expired: bool,
}

impl StoredPoint {
    /// Returns the version that a write to the first index must expect.
    pub(super) fn version(&self) -> u64 {
        if self.is_expired { 0 } else { point::version(&self.newest) }
    }
}

/// The stored versions of a prefix of the requested points, with `None` for a point that is not stored.
#[derive(Default)]
pub(super) struct Lookup {
    pub(super) points: Vec<Option<StoredPoint>>,
    pub(super) memory: Vec<Reserved>,
}

/// The stored points that the scan of one slot has found so far.
struct SlotScan {
    /// The position of each requested point, by its identity.
    positions: HashMap<[Vec<u8>; 2], usize>,
    points: Vec<Option<StoredPoint>>,
    /// The total size of `points`.
    bytes: usize,
}

/// Makes the points of each slot adjacent, and keeps their order.
pub(super) fn group_by_slot(points: &mut [Point]) {
    points.sort_by(|a, b| (a.ts, &a.key).cmp(&(b.ts, &b.key)));
}

fn size(stored: Option<&StoredPoint>) -> usize {
    stored.map_or(0, |stored| stored.union.len())
}

impl PointWrite<'_> {
    /// Reads the longest prefix of `points` that fits the size limits, which has at least one point. The caller must
    /// ask again for the rest.
    pub(super) async fn look_up(&self, index: u32, points: &[Point]) -> Result<Lookup, Refusal> {
        let slots: Vec<_> = points.chunk_by(|a, b| a.ts == b.ts && a.key == b.key).collect();
        let mut unread = slots.iter();
        let mut scans = FuturesOrdered::new();
        let mut lookup = Lookup::default();
        let mut bytes = 0;

        for slot in &slots {
            while scans.len() < CONCURRENT_SCANS
                && let Some(next) = unread.next()
            {
                scans.push_back(self.scan_slot(index, next));
            }
            let Some(scanned) = scans.next().await.transpose()? else { break };

            let is_truncated = scanned.points.len() < slot.len();
            lookup.memory.extend(scanned.memory);
            for (point, stored) in slot.iter().zip(scanned.points) {
                bytes += point.key.len() + point.value.len() + size(stored.as_ref());
                if bytes > MAX_LOOKUP_BYTES && !lookup.points.is_empty() {
                    return Ok(lookup);
                }
                lookup.points.push(stored);
            }
            if is_truncated {
                break;
            }
        }
        Ok(lookup)
    }

    /// Reads the stored versions of a slot's points. The last points are omitted if the result would be too large.
    async fn scan_slot(&self, index: u32, slot: &[Point]) -> Result<Lookup, Refusal> {
        let _permit = self.throttling.reads.acquire().await;
        let positions: HashMap<_, usize> = slot
            .iter()
            .map(|point| self.identity(&point.value).map(<[u8]>::to_vec))
            .zip(0..)
            .collect();
        let mut scan = SlotScan { positions, points: vec![None; slot.len()], bytes: 0 };

        // The visitor cannot return an error, so it saves the error and ends the scan.
        let mut outcome = Ok(());
        let visit = |value: &Bytes| {
            outcome = self.record_row(&mut scan, value);
            outcome.is_ok()
        };
        self.table
            .client
            .visit_entries(self.table, index, &slot[0].key, Some(slot[0].ts), visit)
            .await?;
        outcome?;

        // The merged rows and their request each need as much again.
        let mut memory = Reserved::default();
        memory.resize(3 * scan.bytes).await?;
        Ok(Lookup { points: scan.points, memory: vec![memory] })
    }

    /// Adds a scanned row to its point, if that is requested. Drops the last points while the result is too large.
    fn record_row(&self, scan: &mut SlotScan, value: &Bytes) -> Result<(), Refusal> {
        let identity = self.identity(value).map(<[u8]>::to_vec);
        let Some(&position) = scan.positions.get(&identity) else { return Ok(()) };
        let Some(stored) = scan.points.get_mut(position) else { return Ok(()) };

        // A copy does not keep the entire reply in memory.
        let newest = Bytes::copy_from_slice(value);
        let union = match stored {
            Some(older) if older.union != newest => self.merge(&older.union, &[value])?,
            _ => newest.clone(),
        };
        scan.bytes = scan.bytes + union.len() - size(stored.as_ref());
        *stored = Some(StoredPoint { newest, union, is_expired: false });

        while scan.bytes > MAX_SLOT_BYTES && scan.points.len() > 1 {
            let dropped = scan.points.pop().flatten();
            scan.bytes -= size(dropped.as_ref());
        }
        Ok(())
    }
}
