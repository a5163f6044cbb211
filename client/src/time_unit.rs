//! Finds the unit of an index's times, for operations that compare them with an instant.
//!
//! If the index declares no unit, its times are taken for ms, unless a stored row clearly has another unit.

use bytes::Bytes;
use stela_types::code::Refusal;
use stela_types::schema::{Index, TimeUnit};

use super::read::ReadFrom;
use super::{GivenKey, TableHandle};

/// The number of rows that are read from a partition to find one with a time.
const SAMPLE_ROWS: u32 = 16;

impl TableHandle {
    /// The unit in which to give an instant as a bound for these keys of an index; `None` is the first index. Without
    /// keys, the bound is for the whole table.
    ///
    /// # Errors
    /// The index declares no unit, and its stored times are clearly not ms.
    pub async fn time_unit(
        &self,
        index: Option<&str>,
        keys: &[GivenKey],
    ) -> Result<TimeUnit, Refusal> {
        const OPERATION: &str = "converting a point in time";
        let at = self.find_index(index).await?;
        let table = self.routes.definition();
        let Some(index) = table.indexes.get(at as usize) else { return Ok(TimeUnit::default()) };
        if table.has_unknown_unit(index) {
            if keys.is_empty() {
                self.check_stored_millis(index, OPERATION).await?;
            }
            for key in keys {
                let (key, _) = key.checked(&table, at)?.stored(&table, at);
                if let Some((newest, _)) =
                    self.client.get(self, at, &key, 0, ReadFrom::Leader).await?
                {
                    table.check_millis(index, newest, OPERATION)?;
                }
            }
        }
        Ok(index.time_unit.unwrap_or_default())
    }

    /// Checks that the ttl of a new or changed index would not take the stored times in the wrong unit.
    ///
    /// # Errors
    /// The index limits the age of rows and declares no unit, and the stored times are clearly not ms.
    pub async fn check_ttl(&self, index: &Index) -> Result<(), Refusal> {
        if index.retention().limits_age() && self.routes.definition().has_unknown_unit(index) {
            self.check_stored_millis(index, "a ttl").await?;
        }
        Ok(())
    }

    /// Checks the time of the first stored row that has one in this index.
    async fn check_stored_millis(&self, index: &Index, operation: &str) -> Result<(), Refusal> {
        let table = self.routes.definition();
        for pid in 0..table.partition_num {
            let page = self
                .client
                .traverse(self, pid, self.first_index(), SAMPLE_ROWS, Bytes::new())
                .await?;
            let time = |value: &Bytes| table.time(index, &self.decode(value).ok()?);
            if let Some(time) = page.rows.iter().find_map(|(_, _, value)| time(value)) {
                return table.check_millis(index, time, operation);
            }
        }
        Ok(())
    }
}
