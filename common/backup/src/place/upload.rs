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

use super::{Error, Place};

/// The part size, unless the file is so large that it needs larger parts.
const PART: u64 = 16 << 20;
/// The number of parts to plan for. This leaves a margin because compression can enlarge a file.
const PARTS: u64 = 9_000;
/// The maximum number of bytes in flight. One part is always allowed.
const AT_ONCE: u64 = 64 << 20;

/// Returns the part size for a file of about `length` bytes.
fn part_bytes(length: u64) -> u64 {
    const MIB: u64 = 1 << 20;
    PART.max(length.div_ceil(PARTS).next_multiple_of(MIB))
}

/// A multipart upload. Dropping it unfinished aborts the upload.
pub(crate) struct Upload {
    place: Place,
    store: Arc<dyn MultipartStore>,
    name: String,
    path: Path,
    id: String,
    part: usize,
    rest: BytesMut,
    length: u64,
    sent: JoinSet<Result<(usize, PartId), Error>>,
    parts: BTreeMap<usize, PartId>,
    begun: usize,
    ended: bool,
}

impl Upload {
    /// Starts the upload of a file of about `expected` bytes.
    pub(super) async fn begin(
        place: &Place,
        store: &Arc<dyn MultipartStore>,
        name: &str,
        expected: u64,
    ) -> Result<Self, Error> {
        let path = place.path(name);
        let id = place.again(name, || store.create_multipart(&path)).await?;
        Ok(Self {
            place: place.clone(),
            store: store.clone(),
            name: name.to_owned(),
            path,
            id,
            part: usize::try_from(part_bytes(expected)).unwrap_or(usize::MAX),
            rest: BytesMut::new(),
            length: 0,
            sent: JoinSet::new(),
            parts: BTreeMap::new(),
            begun: 0,
            ended: false,
        })
    }

    /// Appends bytes, waiting if too many are in flight.
    pub(crate) async fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.length += bytes.len() as u64;
        self.rest.extend_from_slice(bytes);
        while self.rest.len() >= self.part {
            let part = self.rest.split_to(self.part).freeze();
            self.send(part).await?;
        }
        Ok(())
    }

    async fn send(&mut self, part: Bytes) -> Result<(), Error> {
        let max_in_flight = usize::try_from(AT_ONCE).unwrap_or(usize::MAX) / self.part;
        while self.sent.len() >= max_in_flight.max(1) {
            self.arrived().await?;
        }
        let (place, store, name) = (self.place.clone(), self.store.clone(), self.name.clone());
        let (path, id, number) = (self.path.clone(), self.id.clone(), self.begun);
        self.begun += 1;
        self.sent.spawn(async move {
            let send = || store.put_part(&path, &id, number, part.clone().into());
            Ok((number, place.again(&name, send).await?))
        });
        Ok(())
    }

    /// Waits for one in-flight part to complete.
    async fn arrived(&mut self) -> Result<(), Error> {
        if let Some(sent) = self.sent.join_next().await {
            let (number, part) = sent.unwrap_or_else(|e| Err(Error::Place(e.to_string())))?;
            self.parts.insert(number, part);
        }
        Ok(())
    }

    /// Completes the file.
    pub(crate) async fn finish(mut self) -> Result<(), Error> {
        let rest = self.rest.split().freeze();
        if !rest.is_empty() || self.begun == 0 {
            self.send(rest).await?;
        }
        while !self.sent.is_empty() {
            self.arrived().await?;
        }
        let parts: Vec<PartId> = std::mem::take(&mut self.parts).into_values().collect();
        let complete = || self.store.complete_multipart(&self.path, &self.id, parts.clone());
        match self.place.again(&self.name, complete).await {
            Ok(_) => {}
            // An earlier attempt succeeded, but its response was lost.
            Err(Error::Missing(_))
                if self.place.length(&self.name).await.is_ok_and(|there| there == self.length) => {}
            Err(e) => return Err(e),
        }
        self.ended = true;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        // Remove the uploaded parts, if the store allows it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (store, path, id) = (self.store.clone(), self.path.clone(), self.id.clone());
            runtime.spawn(async move { store.abort_multipart(&path, &id).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_parts_follows_the_length() {
        const GIB: u64 = 1 << 30;
        assert_eq!(part_bytes(0), PART);
        assert_eq!(part_bytes(100 * GIB), PART);
        for length in [156 * GIB, 200 * GIB, 4096 * GIB] {
            let part = part_bytes(length);
            assert!((length + length / 20).div_ceil(part) <= 10_000, "{length} in parts of {part}");
        }
    }
}
