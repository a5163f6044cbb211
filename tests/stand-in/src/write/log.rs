//! The framing of binlogs and snapshots.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::SnapshotCompression;
use stela_openmldb::blocks::{
    BlockFormat, END, FIRST, FULL, LAST, MIDDLE, PLAIN_BLOCK_BYTES, masked,
};
use stela_openmldb::pack;

/// Writes records, split into fragments that fit into fixed-size blocks.
pub(super) struct LogWriter {
    out: BufWriter<File>,
    compression: SnapshotCompression,
    form: BlockFormat,
    /// The current block.
    block: Vec<u8>,
    /// The number of bytes of the block that are already written. Compressed blocks are only written in full.
    written: usize,
}

impl LogWriter {
    pub(super) fn new(path: &Path, compression: SnapshotCompression) -> io::Result<Self> {
        let form = if compression == SnapshotCompression::None {
            BlockFormat::Plain
        } else {
            BlockFormat::Compressed
        };
        let out = BufWriter::with_capacity(64 * PLAIN_BLOCK_BYTES, File::create(path)?);
        Ok(Self { out, compression, form, block: Vec::new(), written: 0 })
    }

    pub(super) fn append(&mut self, mut rest: &[u8]) -> io::Result<()> {
        let mut is_continuation = false;
        loop {
            let remaining = self.form.block_size() - self.block.len();
            let Some(capacity) = remaining.checked_sub(self.form.header_size()) else {
                self.end_block()?;
                continue;
            };

            let (data, later) = rest.split_at(capacity.min(rest.len()));
            let kind = match (is_continuation, later.is_empty()) {
                (false, true) => FULL,
                (false, false) => FIRST,
                (true, false) => MIDDLE,
                (true, true) => LAST,
            };
            self.push_fragment(kind, data);

            if later.is_empty() {
                return Ok(());
            }
            rest = later;
            is_continuation = true;
        }
    }

    fn push_fragment(&mut self, kind: u8, data: &[u8]) {
        let start = self.block.len();
        self.block.extend([0; 4]);
        let len = (data.len() as u32).to_le_bytes();
        self.block.extend(if self.form == BlockFormat::Plain { &len[..2] } else { &len[..] });

        let checksum_start = self.block.len();
        self.block.push(kind);
        self.block.extend_from_slice(data);
        let crc = masked(crc32c::crc32c(&self.block[checksum_start..]));
        self.block[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    }

    fn end_block(&mut self) -> io::Result<()> {
        self.block.resize(self.form.block_size(), 0);
        if self.form == BlockFormat::Plain {
            self.out.write_all(&self.block[self.written..])?;
        } else {
            let (kind, compressed) = if self.compression == SnapshotCompression::Zlib {
                let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(&self.block)?;
                (pack::ZLIB, encoder.finish()?)
            } else {
                let compressed = snap::raw::Encoder::new().compress_vec(&self.block);
                (pack::SNAPPY, compressed.map_err(io::Error::other)?)
            };

            let mut header = [0; pack::HEADER_BYTES];
            header[..4].copy_from_slice(&(compressed.len() as u32).to_le_bytes());
            header[4] = kind;
            self.out.write_all(&header)?;
            self.out.write_all(&compressed)?;
        }

        self.block.clear();
        self.written = 0;
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.form == BlockFormat::Plain {
            self.out.write_all(&self.block[self.written..])?;
            self.written = self.block.len();
        }
        self.out.flush()
    }

    pub(super) fn close(mut self) -> io::Result<()> {
        if self.form.block_size() - self.block.len() < self.form.header_size() {
            self.end_block()?;
        }

        self.push_fragment(END, &[]);
        if self.form == BlockFormat::Compressed {
            self.end_block()?;
        }
        self.flush()
    }
}
