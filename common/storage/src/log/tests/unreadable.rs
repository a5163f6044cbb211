//! Unreadable pages count as corruption wherever they are. The tests simulate them by truncating a mapped file, which
//! raises the same signal.

use super::damage::{PopulatedLog, populated_log};
use super::*;
use crate::fs::Op;
use crate::log::batch::BATCH_HEADER;
use crate::log::recovery_plan::RecoveryPlan;
use crate::log::scan;

#[test]
fn a_log_with_unreadable_pages_in_the_middle_opens_and_names_the_partitions() {
    for inspected in [false, true] {
        let log = populated_log(false);
        // All partitions have entries in this segment, and in the next one.
        let file = log.dir.segment(2);
        // Truncate the file when the next one is opened, because it is mapped by then.
        let mapped = file.clone();
        let next = log.dir.segment(3);
        log.dir.recorder.inject(move |op| {
            if matches!(op, Op::Open { path, .. } if *path == next) {
                edit(&mapped, |bytes| bytes.truncate(5 * 4096));
            }
            None
        });

        let disk = Disk::recording(log.dir.recorder.clone());
        let damage = if inspected {
            inspect(&disk, log.dir.dir.path()).unwrap().corruption
        } else {
            let options = log.dir.options.clone();
            let (opened, recovery) = Log::open(disk, log.dir.dir.path(), options, |_| ()).unwrap();
            assert_eq!(recovery.torn, None);
            let recovered = all_records(&opened).iter().filter(|record| record.0 < 4).count();
            let lost = log
                .entries
                .iter()
                .filter(|entry| entry.2.0 / SEGMENT == 2 && entry.2.0 % SEGMENT + 4_040 > 5 * 4096);
            assert_eq!(recovered, log.entries.len() - lost.count());
            recovery.corruption
        };

        assert!(!damage.is_empty());
        for damage in damage {
            assert_eq!((&damage.path, damage.reason), (&file, "the disk cannot read it"));
            assert_eq!(damage.suspects, [key(1), key(2), key(3)].into());
        }
    }
}

/// Maps the log, truncates its last segment to `len` bytes, and scans it. Returns the end and the recovery plan.
fn truncate_last_and_scan(log: &PopulatedLog, len: u64) -> (Position, RecoveryPlan) {
    let dir = log.dir.dir.path();
    let list = files::list(dir).unwrap().segments;
    let segments =
        list.iter().map(|(number, path)| scan::open(&Disk::real(), *number, path).unwrap());
    let segments = segments.collect();

    edit(list.last_key_value().unwrap().1, |bytes| bytes.truncate(len as usize));
    let mut scan = scan::read(dir, segments).unwrap();
    let plan = RecoveryPlan::new(dir, &mut scan).unwrap();
    (scan.end, plan)
}

#[test]
fn unreadable_log_end_is_corruption_not_torn_tail() {
    for clean in [false, true] {
        let log = populated_log(clean);
        let last = log.entries.last().unwrap().2;
        // Truncate at the page in which the last batch starts.
        let page = (last.0 - BATCH_HEADER as u64) % SEGMENT / 4096 * 4096;
        let (end, plan) = truncate_last_and_scan(&log, page);
        assert_eq!((plan.torn, plan.clean), (None, false));
        let [(bad, reason)] = &plan.corruption[..] else { panic!("{:?}", plan.corruption) };
        assert_eq!(*reason, "the disk cannot read it");
        assert!(bad.contains(&last.0) && end.0 == bad.end, "{bad:?}, {end}");
    }
}

#[test]
fn unreadable_pages_after_log_end_are_not_corruption() {
    let log = populated_log(true);
    let (_, before) = truncate_last_and_scan(&log, SEGMENT);
    let end = before.kept.last().unwrap().end;
    let (_, plan) =
        truncate_last_and_scan(&log, (end + BATCH_HEADER as u64).next_multiple_of(4096));
    assert_eq!((plan.torn, plan.clean, plan.corruption.len()), (None, true, 0));
    let last = plan.kept.last().unwrap();
    assert_eq!(last.end, end);
    assert!(last.map.unreadable().is_some(), "the next start makes them usable");
}
