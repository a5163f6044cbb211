//! An open run.

use std::ops::RangeInclusive;

use stela_types::schema::ColumnType;

use crate::footer::{Footer, Section};
use crate::{DiskAccess, RunBytes, RunError, RunReader};

/// A run whose footer has been verified.
pub struct Run {
    pub(crate) storage: Box<dyn RunBytes>,
    pub(crate) footer: Footer,
}

impl Run {
    /// Opens a run. Only its footer is read.
    ///
    /// # Errors
    /// Fails if the footer is corrupt.
    pub fn open(storage: impl RunBytes + 'static) -> Result<Self, RunError> {
        let footer = Footer::read(storage.bytes(), |range| storage.read_ahead(range))?;
        Ok(Self { storage: Box::new(storage), footer })
    }

    /// Returns a reader, which allocates nothing until it reads a block.
    #[must_use]
    pub fn reader(&self, access: DiskAccess) -> RunReader<'_> {
        RunReader::new(&self.footer, &*self.storage, access)
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.footer.rows
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.footer.keys
    }

    /// Returns the uncompressed size, in which each row counts with its key, its 8-byte time and its value.
    #[must_use]
    pub fn row_bytes(&self) -> u64 {
        self.footer.row_bytes
    }

    /// Returns the times of the oldest and the newest row.
    #[must_use]
    pub fn times(&self) -> RangeInclusive<u64> {
        self.footer.oldest..=self.footer.newest
    }

    /// Returns the column types that the table had when the run was written.
    #[must_use]
    pub fn column_types(&self) -> &[ColumnType] {
        &self.footer.types
    }

    /// Returns the approximate heap usage in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.footer.sections.capacity() * size_of::<Section>()
    }
}

impl std::fmt::Debug for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Run({} rows of {} keys)", self.rows(), self.keys())
    }
}
