//! The idempotency key of a write, and the [fingerprint](stela_types::idempotency) by which a partition notices that the
//! key is reused for other content.
//!
//! Invariant: the fingerprint of a write never changes, neither in a later version nor after a column was added.

use stela_types::idempotency::Fingerprint;
use stela_types::route::murmur64;
use stela_types::row::{self, Value};
use stela_types::schema::Table;

use crate::Row;

/// An idempotency key, with the fingerprint of its write.
#[derive(Clone, Debug)]
pub(crate) struct IdempotencyKey {
    pub(super) id: String,
    pub(super) fingerprint: Fingerprint,
}

impl IdempotencyKey {
    /// Returns the key of a put. Each row comes with whether the caller has chosen its time. Otherwise a retry has
    /// another time.
    pub(crate) fn of_put<'a>(
        id: String,
        table: &Table,
        rows: impl IntoIterator<Item = (&'a Row, bool)>,
    ) -> Self {
        let stores_time = table.live_indexes().any(|(_, index)| index.ts.is_none());
        let mut hash = 0;
        for (row, has_own_time) in rows {
            if stores_time && has_own_time {
                hash = murmur64(&row.time.to_le_bytes(), hash);
            }
            hash = hash_content(table, row, hash);
        }
        Self::with_hash(id, hash)
    }

    /// Returns the key of a write whose content has this hash.
    pub(crate) fn with_hash(id: String, hash: u64) -> Self {
        Self { id, fingerprint: Fingerprint::new(hash as u32).unwrap_or(Fingerprint::MAX) }
    }
}

/// Hashes a row without its trailing nulls, which added columns would extend.
fn hash_content(table: &Table, row: &Row, seed: u64) -> u64 {
    if !table.has_schema() {
        let hash = row.dimensions.iter().fold(seed, |hash, (_, key)| murmur64(key, hash));
        return murmur64(&row.value, hash);
    }

    let values = row::decode(&table.columns, &row.value).unwrap_or_default();
    let length = values.iter().rposition(|value| *value != Value::Null).map_or(0, |last| last + 1);
    let shortened = row::encode(&table.columns[..length], &values[..length]).unwrap_or_default();
    murmur64(&shortened, seed)
}
