//! Tests with corrupt, truncated and missing files. The reader must return only intact rows that were written, and must
//! report a problem if a row is missing or a deleted row reappears.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use stela_openmldb::rows::{Row, rows};
use stela_openmldb::survey::{Survey, survey};
use stela_stand_in::write::{SnapshotCompression, Writer};

use crate::round_trip::{notes_table, row};

/// Writes a partition with a snapshot, three binlogs and deletes.
fn write_partition(root: &Path, packing: SnapshotCompression) {
    let mut writer = Writer::new(root, &notes_table(), 0).unwrap();
    for number in 0..60 {
        writer.put(1_700_000_000_000, &row(number)).unwrap();
        match number {
            9 => writer.roll().unwrap(),
            15 => writer.delete(0, b"key5").unwrap(),
            30 => writer.snapshot(packing).unwrap(),
            // This row is longer than a block.
            35 => writer.put(1_700_000_000_000, &row(497)).unwrap(),
            40 => writer.delete(0, b"key20").unwrap(),
            45 => writer.roll().unwrap(),
            _ => {}
        }
    }
    writer.finish().unwrap();
}

/// Returns the rows that can be read, and all reported problems.
fn read(root: &Path) -> (Vec<Row>, Vec<String>) {
    let Survey { tables, skipped, .. } = survey(&[root.into()]).unwrap();
    let mut problems: Vec<String> = skipped.into_iter().map(|skipped| skipped.reason).collect();
    let mut readable_rows = Vec::new();

    for table in &tables {
        problems.extend(table.differences.iter().cloned());
        for part in &table.parts {
            let Some(best) = part.best else {
                problems.push(format!("partition {} is missing", part.pid));
                continue;
            };
            match rows(table, &part.replicas[best]) {
                Ok(rows) => rows.for_each(|row| match row {
                    Ok(row) => readable_rows.push(row),
                    Err(problem) => problems.push(problem.to_string()),
                }),
                Err(error) => problems.push(error.to_string()),
            }
        }
    }
    (readable_rows, problems)
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(list_files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

struct Checker {
    root: tempfile::TempDir,
    /// The rows of the intact directory.
    expected: Vec<Row>,
    /// Every row that was ever written, by log index.
    put: BTreeMap<u64, Row>,
}

impl Checker {
    fn new(packing: SnapshotCompression) -> Self {
        let root = tempfile::tempdir().unwrap();
        write_partition(root.path(), packing);
        let (expected, problems) = read(root.path());
        assert_eq!((expected.len(), problems), (59, vec![]));
        let mut put: BTreeMap<u64, Row> =
            expected.iter().map(|row| (row.log_index, row.clone())).collect();
        for number in [5, 20] {
            let at = 1 + number as u64 + u64::from(number > 15);
            put.insert(at, Row { log_index: at, values: row(number), ..expected[0].clone() });
        }
        Self { root, expected, put }
    }

    /// Reads the directory after one corruption and checks the result. If `may_be_silent` is set, rows may be lost
    /// without a report.
    fn check(&self, corruption: &str, may_be_silent: bool) {
        let (found, problems) = read(self.root.path());
        for row in &found {
            assert_eq!(Some(row), self.put.get(&row.log_index), "{corruption}: {problems:?}");
        }
        let mut indexes: Vec<u64> = found.iter().map(|row| row.log_index).collect();
        indexes.dedup();
        assert_eq!(indexes.len(), found.len(), "{corruption}: a row is duplicated: {problems:?}");
        if found != self.expected && problems.is_empty() {
            let missing = self.expected.iter().filter(|row| !found.contains(row)).count();
            assert!(
                may_be_silent && missing > 0,
                "{corruption}: {missing} rows are missing, but no problem is reported"
            );
        }
    }

    fn check_with_content(&self, file: &Path, bytes: &[u8], corruption: &str, may_be_silent: bool) {
        let original = fs::read(file).unwrap();
        fs::write(file, bytes).unwrap();
        self.check(&format!("{}: {corruption}", file.display()), may_be_silent);
        fs::write(file, original).unwrap();
    }
}

#[test]
fn corrupt_byte_is_reported_if_a_row_is_lost() {
    for packing in [SnapshotCompression::None, SnapshotCompression::Snappy] {
        let checker = Checker::new(packing);
        for file in list_files(checker.root.path()) {
            let original = fs::read(&file).unwrap();
            // Text files have no checksums, so every byte is tested.
            let text = file.extension().is_none_or(|extension| extension == "txt");
            if packing != SnapshotCompression::None
                && !file.ends_with("snapshot/202601020304.sdb.snappy.snappy")
            {
                continue;
            }
            let positions =
                (0..original.len()).step_by(if text { 1 } else { original.len() / 100 + 1 });
            for (at, change) in positions.zip([1, 0x80, 0xff, 2, 8].into_iter().cycle()) {
                let mut bytes = original.clone();
                bytes[at] ^= change;
                checker.check_with_content(&file, &bytes, &format!("byte {at} ^ {change}"), false);
            }
        }
    }
}

#[test]
fn truncated_file_is_reported_unless_it_is_the_last_binlog() {
    let checker = Checker::new(SnapshotCompression::None);
    for file in list_files(checker.root.path()) {
        let original = fs::read(&file).unwrap();
        let last = file.ends_with("binlog/00000002.log");
        for at in (0..original.len()).step_by(original.len() / 50 + 1) {
            checker.check_with_content(&file, &original[..at], &format!("truncated at {at}"), last);
        }
        fs::remove_file(&file).unwrap();
        checker.check(&format!("{} is missing", file.display()), last);
        fs::write(&file, original).unwrap();
    }
}

#[test]
fn zeros_and_end_markers_inside_a_file_are_reported() {
    const END_MARKER: [u8; 7] = [0xf0, 0xb9, 0x1d, 0x31, 0, 0, 5];
    let checker = Checker::new(SnapshotCompression::None);
    for file in list_files(checker.root.path()) {
        if file.extension().is_none_or(|extension| extension == "txt") {
            continue;
        }

        let original = fs::read(&file).unwrap();
        let mut offset = 0;
        while let Some(&[.., low, high, _]) = original[offset..].first_chunk::<7>() {
            let mut bytes = original.clone();
            bytes[offset..offset + 7].copy_from_slice(&END_MARKER);
            // A marker in the last record looks like a torn write that was later overwritten by the marker, so it need
            // not be reported.
            let end = offset + 7 + usize::from(u16::from_le_bytes([low, high]));
            checker.check_with_content(
                &file,
                &bytes,
                &format!("an end marker at {offset}"),
                end == original.len(),
            );

            for len in [7, 100, 5000] {
                let mut bytes = original.clone();
                bytes[offset..original.len().min(offset + len)].fill(0);
                checker.check_with_content(
                    &file,
                    &bytes,
                    &format!("{len} zeros at {offset}"),
                    false,
                );
            }

            offset = if end % 4096 > 4089 { end.next_multiple_of(4096) } else { end };
        }
        assert_eq!(offset, original.len());
    }
}

#[test]
fn intact_replica_is_preferred_to_a_corrupt_one() {
    let copies = [Checker::new(SnapshotCompression::None), Checker::new(SnapshotCompression::None)];
    let roots = copies.each_ref().map(|copy| copy.root.path().to_owned());
    for root in &roots {
        let file =
            list_files(root).into_iter().find(|file| file.ends_with("202601020304.sdb")).unwrap();
        let original = fs::read(&file).unwrap();
        fs::write(&file, &original[..100]).unwrap();
        let mut part = survey(&roots).unwrap().tables.remove(0).parts.remove(0);
        part.prefer_intact_replica();
        assert!(!part.replicas[part.best.unwrap()].dir.starts_with(root));
        fs::write(&file, original).unwrap();
    }
}

#[test]
fn signs_of_an_interrupted_file_copy_are_reported() {
    let Checker { root, .. } = Checker::new(SnapshotCompression::None);
    let inspect = || survey(&[root.path().into()]).unwrap();
    let copy = || inspect().tables.remove(0).parts.remove(0).replicas.remove(0);
    assert_eq!((copy().irregular_tail, inspect().undescribed), (None, vec![]));

    let last = copy().dir.join("binlog/00000002.log");
    let original = fs::read(&last).unwrap();
    fs::write(&last, &original[..original.len() - 3]).unwrap();
    let torn = copy().irregular_tail.unwrap();
    assert!(torn.is_torn && torn.text.contains("in the middle of an entry"));

    fs::remove_file(last).unwrap();
    let closed = copy().irregular_tail.unwrap();
    assert!(!closed.is_torn && closed.text.contains("no later binlog follows"));

    fs::remove_file(copy().dir.join("table_meta.txt")).unwrap();
    assert_eq!(inspect().undescribed, [notes_table().tid]);
}
