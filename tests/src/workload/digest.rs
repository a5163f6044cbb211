//! A digest of many rows, for drills that write too many of them to keep a history.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use anyhow::{Result, ensure};
use bytes::Bytes;
use stela_client::{Client, Row, TableHandle};

use super::DB;

const ROWS_PER_PAGE: u32 = 10_000;

/// The number of rows in a schemaless table, and a hash of their keys, times and values that ignores their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RowDigest {
    rows: u64,
    hash: u64,
}

impl RowDigest {
    /// Adds a row to the digest, and returns it as a row of `table`.
    pub fn row(&mut self, table: &TableHandle, key: String, value: Vec<u8>, time: u64) -> Row {
        self.add(key.as_bytes(), time, &value);
        table.plain(key, value, time)
    }

    /// Reads the rows whose keys start with `prefix` from the leaders of a table.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub async fn of_table(client: &Client, name: &str, prefix: &str) -> Result<Self> {
        let table = client.table(DB, name).await?;
        let mut digest = Self::default();
        for pid in 0..table.schema().partition_num {
            let mut next = Some(Bytes::new());
            while let Some(cursor) = next {
                let page = client.traverse(&table, pid, 0, ROWS_PER_PAGE, cursor).await?;
                let rows = page.rows.iter().filter(|(key, ..)| key.starts_with(prefix.as_bytes()));
                for (key, time, value) in rows {
                    digest.add(key, *time, value);
                }
                next = page.next;
            }
        }
        Ok(digest)
    }

    /// Checks that the keys of a table that start with `prefix` have exactly the rows of this digest.
    ///
    /// # Errors
    /// Fails if the rows differ or cannot be read.
    pub async fn verify(self, client: &Client, name: &str, prefix: &str) -> Result<()> {
        let stored = Self::of_table(client, name, prefix).await?;
        ensure!(stored == self, "the table {name} has {stored:?}, but {self:?} were written");
        println!("the table {name} has its {} rows", self.rows);
        Ok(())
    }

    /// Returns the number of rows.
    pub fn rows(self) -> u64 {
        self.rows
    }

    fn add(&mut self, key: &[u8], time: u64, value: &[u8]) {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((key, time, value));
        self.rows += 1;
        self.hash = self.hash.wrapping_add(hash);
    }
}
