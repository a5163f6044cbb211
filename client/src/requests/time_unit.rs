//! Finds the unit of an index's times, for operations that compare them with an instant.
//!
//! If the index declares no unit, its times are assumed to be in ms, unless a stored row clearly has another unit.

use bytes::Bytes;
use stela_types::code::{Code, Refusal};
use stela_types::schema::{Index, Table, TimeUnit};

use crate::read::{ReadFrom, Selection};
use crate::{GivenKey, TableHandle};

/// The number of rows that are read from a partition to find one with a time.
const SAMPLE_ROWS: u32 = 16;
/// The times from 1971 to September 2001, in seconds since 1970.
const SECONDS_OF_1971_TO_2001: std::ops::Range<u64> = 31_536_000..1_000_000_000;

impl TableHandle {
    /// Returns the unit in which an instant must be given as a bound for these keys. An `index` of `None` is the first
    /// index. If `keys` is empty, the bound applies to the whole table.
    ///
    /// # Errors
    /// Fails if the index declares no unit and its stored times are clearly not in ms.
    pub async fn time_unit(
        &self,
        index: Option<&str>,
        keys: &[GivenKey],
    ) -> Result<TimeUnit, Refusal> {
        let id = self.find_index(index).await?;
        let table = self.routes.definition();
        let Some(index) = table.indexes.get(id as usize) else { return Ok(TimeUnit::default()) };

        // Without a declared unit, check the newest row of each key, or a sample of the whole table.
        if table.has_unknown_unit(index) {
            if keys.is_empty()
                && let Some(time) = self.sample_time(index).await?
            {
                check_for_instant(&table, index, time)?;
            }
            for key in keys {
                let (key, _) = key.normalized(&table, id)?.encode_for_index(&table, id);
                if let Some((newest, _)) =
                    self.client.get(self, id, &key, 0, ReadFrom::Leader).await?
                {
                    check_for_instant(&table, index, newest)?;
                }
            }
        }
        Ok(index.time_unit.unwrap_or_default())
    }

    /// Checks that the TTL of a new or changed index would not interpret the stored times in the wrong unit.
    ///
    /// # Errors
    /// Fails if the index limits the age of rows and declares no unit, and the stored times are clearly not in ms.
    pub async fn check_ttl(&self, index: &Index) -> Result<(), Refusal> {
        if index.retention().limits_age()
            && self.routes.definition().has_unknown_unit(index)
            && let Some(time) = self.sample_time(index).await?
        {
            self.routes.definition().check_millis(index, time, "a ttl")?;
        }
        Ok(())
    }

    /// Returns the time of the first stored row that has one in this index.
    async fn sample_time(&self, index: &Index) -> Result<Option<u64>, Refusal> {
        let table = self.routes.definition();
        let first_index = self.first_index();
        let all_rows = Selection::default();
        for key_space in self.routes.key_spaces() {
            let page = self
                .client
                .traverse_page(self, key_space, first_index, SAMPLE_ROWS, Bytes::new(), all_rows)
                .await?;
            let time = |value: &Bytes| table.time(index, &self.decode(value).ok()?);
            if let Some(time) = page.rows.iter().find_map(|(_, _, value)| time(value)) {
                return Ok(Some(time));
            }
        }
        Ok(None)
    }
}

/// Rejects a comparison of a point in time with a stored time that is not in ms. That includes the seconds of 1971 to
/// 2001, which as ms would all lie in the first days of 1970.
fn check_for_instant(table: &Table, index: &Index, time: u64) -> Result<(), Refusal> {
    if SECONDS_OF_1971_TO_2001.contains(&time) {
        let text = format!(
            "the time {time} of index {} may be in seconds or in ms: give the bound as an integer, or add an index that declares its time_unit",
            index.name
        );
        return Err(Refusal::new(Code::InvalidParameter, text));
    }
    table.check_millis(index, time, "converting a point in time")
}
