//! The file that a tablet writes.

use prost::Message as _;

use stela_openmldb::entry::Entry;

const BLOCK: usize = 4096;
const HEAD: usize = 7;

/// A binlog with these entries, as the last one of a tablet that runs.
#[must_use]
pub fn binlog(entries: &[Entry]) -> Vec<u8> {
    let mut file = Vec::new();
    for entry in entries {
        let record = entry.encode_to_vec();
        let (mut rest, mut begins) = (&record[..], true);
        loop {
            let room = BLOCK - file.len() % BLOCK;
            if room < HEAD {
                file.resize(file.len() + room, 0);
                continue;
            }
            let (part, behind) = rest.split_at(rest.len().min(room - HEAD));
            let kind = match (begins, behind.is_empty()) {
                (true, true) => 1,
                (true, false) => 2,
                (false, false) => 3,
                (false, true) => 4,
            };
            let sum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), part);
            let masked = sum.rotate_right(15).wrapping_add(0xa282_ead8);
            file.extend(masked.to_le_bytes());
            file.extend(u16::try_from(part.len()).unwrap_or(u16::MAX).to_le_bytes());
            file.push(kind);
            file.extend(part);
            (rest, begins) = (behind, false);
            if rest.is_empty() {
                break;
            }
        }
    }
    file
}
