//! Multipart uploads of large files to an object store.
//!
//! **Invariants**
//! * A store accepts at most 10,000 parts of at least 5 MiB, and some require all but the last to be equal in size. The
//!   part size is therefore chosen from the expected file length.
//! * A failed part is retried while the store is unavailable. Completed parts are not sent again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use tokio::task::JoinSet;

use super::{BackupLocation, Error};

/// The part size, unless the file is so large that it needs larger parts.
const DEFAULT_PART_BYTES: u64 = 16 << 20;
/// The number of parts to plan for. This leaves a margin because compression can enlarge a file.
const MAX_PLANNED_PARTS: u64 = 9_000;
/// The maximum number of bytes in flight. One part is always allowed.
const MAX_IN_FLIGHT_BYTES: u64 = 64 << 20;

/// Returns the part size for a file of about `length` bytes.
fn part_bytes(length: u64) -> u64 {
    const MIB: u64 = 1 << 20;
    DEFAULT_PART_BYTES.max(length.div_ceil(MAX_PLANNED_PARTS).next_multiple_of(MIB))
}

/// A multipart upload. Dropping it unfinished aborts the upload.
pub(crate) struct Upload {
    location: BackupLocation,
    store: Arc<dyn MultipartStore>,
    name: String,
    path: Path,
    id: String,
    part_size: usize,
    buffer: BytesMut,
    length: u64,
    in_flight: JoinSet<Result<(usize, PartId), Error>>,
    parts: BTreeMap<usize, PartId>,
    started_parts: usize,
    completed: bool,
}

impl Upload {
    /// Starts the upload of a file of about `expected` bytes.
    pub(super) async fn begin(
        location: &BackupLocation,
        store: &Arc<dyn MultipartStore>,
        name: &str,
        expected: u64,
    ) -> Result<Self, Error> {
        let path = location.path(name);
        let id = location.with_retries(name, || store.create_multipart(&path)).await?;
        Ok(Self {
            location: location.clone(),
            store: store.clone(),
            name: name.to_owned(),
            path,
            id,
            part_size: usize::try_from(part_bytes(expected)).unwrap_or(usize::MAX),
            buffer: BytesMut::new(),
            length: 0,
            in_flight: JoinSet::new(),
            parts: BTreeMap::new(),
            started_parts: 0,
            completed: false,
        })
    }

    /// Appends bytes, waiting if too many are in flight.
    pub(crate) async fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.length += bytes.len() as u64;
        self.buffer.extend_from_slice(bytes);
        while self.buffer.len() >= self.part_size {
            let part = self.buffer.split_to(self.part_size).freeze();
            self.send(part).await?;
        }
        Ok(())
    }

    async fn send(&mut self, part: Bytes) -> Result<(), Error> {
        let max_in_flight =
            usize::try_from(MAX_IN_FLIGHT_BYTES).unwrap_or(usize::MAX) / self.part_size;
        while self.in_flight.len() >= max_in_flight.max(1) {
            self.wait_for_part().await?;
        }

        let location = self.location.clone();
        let store = self.store.clone();
        let name = self.name.clone();
        let path = self.path.clone();
        let id = self.id.clone();
        let number = self.started_parts;

        self.started_parts += 1;
        self.in_flight.spawn(async move {
            let send = || store.put_part(&path, &id, number, part.clone().into());
            Ok((number, location.with_retries(&name, send).await?))
        });
        Ok(())
    }

    /// Waits for one in-flight part to complete.
    async fn wait_for_part(&mut self) -> Result<(), Error> {
        if let Some(sent) = self.in_flight.join_next().await {
            let (number, part) = sent.unwrap_or_else(|e| Err(Error::Location(e.to_string())))?;
            self.parts.insert(number, part);
        }
        Ok(())
    }

    /// Completes the file.
    pub(crate) async fn finish(mut self) -> Result<(), Error> {
        let rest = self.buffer.split().freeze();
        if !rest.is_empty() || self.started_parts == 0 {
            self.send(rest).await?;
        }
        while !self.in_flight.is_empty() {
            self.wait_for_part().await?;
        }

        let parts: Vec<PartId> = std::mem::take(&mut self.parts).into_values().collect();
        let complete = || self.store.complete_multipart(&self.path, &self.id, parts.clone());
        match self.location.with_retries(&self.name, complete).await {
            Ok(_) => {}
            // An earlier attempt succeeded, but its response was lost.
            Err(Error::Missing(_))
                if self
                    .location
                    .length(&self.name)
                    .await
                    .is_ok_and(|length| length == self.length) => {}
            Err(e) => return Err(e),
        }

        self.completed = true;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.completed {
            return;
        }

        // Remove the uploaded parts, if the store allows it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let store = self.store.clone();
            let path = self.path.clone();
            let id = self.id.clone();
            runtime.spawn(async move { store.abort_multipart(&path, &id).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_size_grows_with_file_length() {
        const GIB: u64 = 1 << 30;
        assert_eq!(part_bytes(0), DEFAULT_PART_BYTES);
        assert_eq!(part_bytes(100 * GIB), DEFAULT_PART_BYTES);
        for length in [156 * GIB, 200 * GIB, 4096 * GIB] {
            let part = part_bytes(length);
            assert!((length + length / 20).div_ceil(part) <= 10_000, "{length} in parts of {part}");
        }
    }
}
