//! Fuzz targets for backup files and backup location URLs.

use std::path::{Path, PathBuf};

use serde_json::value::RawValue;
use stela_common::fs::{self, Disk};
use tokio::runtime::Runtime;

use crate::chunk::{self, BackupChunk};
use crate::location::{BackupLocation, Settings};
use crate::manifest::{Backup, FILE};
use crate::{catalog, lease};

/// The name of the backup.
const NAME: &str = "20260102T030405Z-abcd";

/// A backup location in a local directory.
pub struct Backups {
    runtime: Runtime,
    place: BackupLocation,
    dir: PathBuf,
}

impl Backups {
    /// Uses an empty directory.
    ///
    /// # Panics
    /// Panics if the directory cannot be used.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let url = dir.to_str().expect("the name of the directory is text");
        let location = BackupLocation::open(url, Settings::default()).expect("it is a directory");
        let dir = dir.join(NAME);
        fs::create_dir_all(&Disk::real(), &dir).expect("a new directory");
        Self { runtime: runtime.expect("a runtime"), place: location, dir }
    }

    /// Parses `input` as a token, a checkpoint and a manifest. The manifest is given a valid checksum.
    ///
    /// # Panics
    /// Panics if the manifest changes when it is written and read again.
    pub fn manifest(&self, input: &[u8]) {
        for file in ["token", "1_0.part", FILE] {
            fs::write(self.dir.join(file), input).expect("files can be written");
        }
        let _ = self.runtime.block_on(lease::BackupLease::read(&self.place, NAME));
        if let Ok(Some(started)) =
            self.runtime.block_on(lease::BackupLease::read(&self.place, NAME))
        {
            let _ = self.runtime.block_on(started.required_chunks(&self.place));
        }

        // A valid checksum lets the input reach the manifest's parser.
        let Ok(raw) = serde_json::from_slice::<Box<RawValue>>(input) else { return };
        let crc = crc32c::crc32c(raw.get().as_bytes());
        let text = format!("{{\"crc32c\":{crc},\"backup\":{raw}}}");
        fs::write(self.dir.join(FILE), text).expect("files can be written");
        let Ok(mut backup) = self.runtime.block_on(Backup::read(&self.place, NAME)) else { return };

        let _ = (backup.bytes(), backup.covers(Some("d"), Some("t")));
        for partition in backup.tables.iter().flat_map(|t| &t.partitions) {
            let since = partition.earliest_restorable();
            assert!(since.is_none_or(|since| partition.required_chunks(Some(since)).is_some()));
            let _ = (partition.required_chunks(None), partition.required_chunks(Some(backup.time)));
        }

        let folders =
            self.runtime.block_on(catalog::list(&self.place)).expect("the place is readable");
        let _ = catalog::beyond_retention(folders, 0, None);

        // A manifest that can be read must survive a round trip.
        backup.name = NAME.into();
        self.runtime.block_on(backup.write(&self.place)).expect("it can be written");
        let again = self.runtime.block_on(Backup::read(&self.place, NAME));
        assert_eq!(again.expect("it was written"), backup);
    }

    /// Decompresses `input` as a chunk with a valid length and checksum.
    pub fn piece(&self, input: &[u8]) {
        fs::write(self.dir.join("1_0.log"), input).expect("files can be written");
        let chunk = BackupChunk {
            path: format!("{NAME}/1_0.log"),
            bytes: input.len() as u64,
            crc32c: crc32c::crc32c(input),
            ..BackupChunk::default()
        };
        let read = chunk::read(&self.place, &chunk, |unpacked| {
            std::io::copy(unpacked, &mut std::io::sink())
        });
        let _ = self.runtime.block_on(read);
    }
}

/// Opens `text` as a backup location. This sends no requests.
pub fn url(text: &str) {
    let _ = BackupLocation::open(text, Settings::default());
}
