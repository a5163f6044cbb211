//! Encodes a binlog file as an OpenMLDB tablet writes it.

use prost::Message as _;

use stela_openmldb::entry::Entry;

const BLOCK_BYTES: usize = 4096;
const HEADER_BYTES: usize = 7;

/// Returns a binlog with these entries. Like the newest binlog of a running tablet, it has no end marker.
#[must_use]
pub fn binlog(entries: &[Entry]) -> Vec<u8> {
    let mut file = Vec::new();
    for entry in entries {
        let record = entry.encode_to_vec();
        let mut rest = &record[..];
        let mut is_first = true;
        loop {
            // The end of a block is padded if no header fits into it.
            let remaining = BLOCK_BYTES - file.len() % BLOCK_BYTES;
            if remaining < HEADER_BYTES {
                file.resize(file.len() + remaining, 0);
                continue;
            }

            let (fragment, tail) = rest.split_at(rest.len().min(remaining - HEADER_BYTES));
            let kind = match (is_first, tail.is_empty()) {
                (true, true) => 1,
                (true, false) => 2,
                (false, false) => 3,
                (false, true) => 4,
            };

            let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), fragment);
            let masked = checksum.rotate_right(15).wrapping_add(0xa282_ead8);
            file.extend(masked.to_le_bytes());
            file.extend(u16::try_from(fragment.len()).unwrap_or(u16::MAX).to_le_bytes());
            file.push(kind);
            file.extend(fragment);

            rest = tail;
            is_first = false;
            if rest.is_empty() {
                break;
            }
        }
    }
    file
}
