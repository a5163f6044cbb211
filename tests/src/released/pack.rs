//! Stores the data directories of servers in an archive. Segments have a fixed size and are mostly zeroes, so they are
//! stored as sparse files. The holes take no space in the archive, or on the disk after unpacking.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{FallocateFlags, fallocate};
use stela_common::fs::{self, Disk};

/// The size of the blocks that are checked for zeroes.
const BLOCK_BYTES: usize = 4096;

/// Packs every directory in `root`.
pub fn pack(root: &Path, archive: &Path) -> Result<()> {
    let writer = GzEncoder::new(Vec::new(), Compression::best());
    let mut writer = tar::Builder::new(writer);
    writer.mode(tar::HeaderMode::Deterministic);
    for path in fs::read_dir(root)?.into_iter().filter(|path| path.is_dir()) {
        punch_holes(&path)?;
        writer.append_dir_all(path.file_name().context("a directory without a name")?, &path)?;
    }
    Ok(fs::write(archive, writer.into_inner()?.finish()?)?)
}

/// Replaces all-zero blocks with holes in every file under `dir`.
fn punch_holes(dir: &Path) -> Result<()> {
    for path in fs::read_dir(dir)? {
        if path.is_dir() {
            punch_holes(&path)?;
            continue;
        }
        let bytes = fs::read(&path)?;
        let file = fs::open_append(&path)?;
        for (offset, block) in (0..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES)) {
            if block.len() == BLOCK_BYTES && block.iter().all(|byte| *byte == 0) {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&file, flags, offset, BLOCK_BYTES as u64)?;
            }
        }
    }
    Ok(())
}

/// Unpacks an archive into `root`.
pub fn unpack(archive: &Path, root: &Path) -> Result<()> {
    let bytes = fs::read(archive).with_context(|| archive.display().to_string())?;
    let disk = Disk::real();
    for entry in tar::Archive::new(GzDecoder::new(&bytes[..])).entries()? {
        let mut entry = entry?;
        let path = root.join(entry.path()?);
        if entry.header().entry_type().is_dir() {
            fs::create_dir_all(&disk, &path)?;
            continue;
        }
        let file = disk.create_new(&path)?;
        let (mut offset, mut block) = (0, Vec::with_capacity(BLOCK_BYTES));
        while entry.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
            if block[..] != [0; BLOCK_BYTES][..block.len()] {
                file.write_at(&block, offset)?;
            }
            offset += block.len() as u64;
            block.clear();
        }
        file.set_len(offset)?;
    }
    Ok(())
}
