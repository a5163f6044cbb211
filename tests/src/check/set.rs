//! Checks a table as a grow-only set in which each row is written exactly once.
//!
//! Once a row has been acknowledged, or returned by a read at the leader, every later read at the leader must return
//! it, and so must the final read of every replica.
//!
//! A read that misses such a row is *stale*. A row is *lost* if the final read of its key misses it, at the leader or
//! at a replica. A row is *doubled* if one read returns it twice. A row is a *phantom* if no client had written it yet,
//! if its value differs, or if its write was definitely rejected.
//!
//! In addition, the epochs in which a partition acknowledges writes must never decrease from one write to a write that
//! starts after it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::{CheckResult, Outcome};
use crate::history::{Completion, Op, RecordedOp, StoredHistory};

/// The checker's state for one row.
struct Row<'a> {
    value: &'a str,
    invoked: u64,
    refused: bool,
    acked: bool,
    /// The time at which the row was first acknowledged or returned, or `u64::MAX` if neither has happened. Every read
    /// that starts later must return the row.
    visible_since: u64,
    /// The start time of the latest stale read that missed the row.
    missed: Option<u64>,
}

type Key<'a> = (&'a str, &'a str);
type Keys<'a> = HashMap<Key<'a>, BTreeMap<u64, Row<'a>>>;

#[derive(Default)]
struct Findings {
    acked: usize,
    unknown: usize,
    reads: usize,
    looked_for: usize,
    lost: Vec<String>,
    stale: Vec<String>,
    doubled: Vec<String>,
    phantom: Vec<String>,
    regressed: Vec<String>,
    unread: Vec<String>,
}

pub(super) fn check(history: &StoredHistory) -> CheckResult {
    let mut keys = Keys::new();
    let mut findings = Findings::default();
    for recorded in &history.done {
        if let Op::Put { table, key, ts, value } = &recorded.op {
            let acked = recorded.end == Completion::Ok;
            findings.acked += usize::from(acked);
            findings.unknown += usize::from(recorded.end == Completion::Info);
            let row = Row {
                value,
                invoked: recorded.invoked,
                refused: recorded.end == Completion::Fail,
                acked,
                visible_since: if acked { recorded.ended } else { u64::MAX },
                missed: None,
            };
            let rows = keys.entry((table, key)).or_default();
            if rows.insert(*ts, row).is_some() {
                findings
                    .phantom
                    .push(format!("{key}@{ts} was written twice: the history is wrong"));
            }
        }
    }

    // Scans are checked in completion order, so that each one is held to what earlier scans returned.
    let mut scans: Vec<&RecordedOp> = history
        .done
        .iter()
        .filter(|recorded| matches!(recorded.op, Op::Scan { .. }) && recorded.end == Completion::Ok)
        .collect();
    scans.sort_by_key(|recorded| recorded.ended);
    let last = last_full_scans(&scans);
    for (number, scan) in scans.iter().enumerate() {
        check_scan(scan, last.contains(&number), &mut keys, &mut findings);
    }

    // Without a full scan of its key, the loss of a row would go unnoticed.
    let fully_read: BTreeSet<Key<'_>> = last.iter().map(|number| key_of(scans[*number])).collect();
    for (key, rows) in &keys {
        if rows.values().any(|row| row.acked) && !fully_read.contains(key) {
            findings.unread.push(format!("{} of {} was never read back", key.1, key.0));
        }
    }

    check_epochs(history, &mut findings);
    findings.conclude(worst_staleness(&keys))
}

fn key_of(recorded: &RecordedOp) -> Key<'_> {
    match &recorded.op {
        Op::Scan { table, key, .. } | Op::Put { table, key, .. } => (table, key),
        Op::Write { key, .. } | Op::Read { key } | Op::Cas { key, .. } => ("", key),
    }
}

/// Returns the indexes of the last full scan of each key on each replica.
fn last_full_scans(scans: &[&RecordedOp]) -> BTreeSet<usize> {
    let mut last = HashMap::new();
    for (number, scan) in scans.iter().enumerate() {
        if let Op::Scan { limit: 0, at, .. } = &scan.op {
            last.insert((key_of(scan), at.as_deref()), number);
        }
    }
    last.into_values().collect()
}

fn check_scan<'a>(
    scan: &'a RecordedOp,
    is_final: bool,
    keys: &mut Keys<'a>,
    findings: &mut Findings,
) {
    let Op::Scan { table, key, limit, at } = &scan.op else { return };
    let replica = at.as_deref().unwrap_or("the leader");
    let returned = scan.answer.rows.as_deref().unwrap_or_default();
    let rows = keys.entry((table, key)).or_default();
    findings.reads += 1;

    // Every returned row must have been written, and must appear only once.
    let mut seen = BTreeSet::new();
    for (ts, value) in returned {
        if !seen.insert(*ts) {
            findings.doubled.push(format!("{key}@{ts} at {replica}"));
        }
        match rows.get_mut(ts) {
            None => findings.phantom.push(format!("{key}@{ts} at {replica}: it was never written")),
            Some(row) if row.value != value => {
                findings.phantom.push(format!("{key}@{ts} at {replica} has another value"));
            }
            Some(row) if row.invoked > scan.ended => {
                findings.phantom.push(format!("{key}@{ts} at {replica} before it was written"));
            }
            Some(row) if row.refused => {
                findings.phantom.push(format!("{key}@{ts} at {replica}: its write was refused"));
            }
            Some(row) if at.is_none() => row.visible_since = row.visible_since.min(scan.ended),
            Some(_) => {}
        }
    }

    // A read with a limit proves nothing about older rows.
    let is_complete = *limit == 0 || returned.len() < *limit;
    let from = if is_complete { 0 } else { returned.iter().map(|(ts, _)| *ts).min().unwrap_or(0) };
    for (ts, row) in rows.range_mut(from..) {
        if row.visible_since >= scan.invoked {
            continue;
        }
        findings.looked_for += 1;
        if seen.contains(ts) {
            continue;
        }

        if is_final {
            findings.lost.push(format!("{key}@{ts} at {replica}"));
        } else if at.is_none() {
            row.missed = Some(scan.invoked.max(row.missed.unwrap_or(0)));
            let staleness = Duration::from_nanos(scan.invoked - row.visible_since);
            findings
                .stale
                .push(format!("{key}@{ts}: a read {staleness:.3?} after it was known missed it"));
        }
    }
}

/// Returns the longest time between a row becoming visible and a read that still missed it.
fn worst_staleness(keys: &Keys<'_>) -> Duration {
    let late = |row: &Row<'_>| row.missed.map(|missed| missed.saturating_sub(row.visible_since));
    let worst = keys.values().flat_map(BTreeMap::values).filter_map(late).max();
    Duration::from_nanos(worst.unwrap_or(0))
}

/// Checks that no write is acknowledged in an old epoch after a newer epoch has acknowledged one.
fn check_epochs(history: &StoredHistory, findings: &mut Findings) {
    let mut acked: Vec<(&RecordedOp, (&str, u32), u64)> = Vec::new();
    for recorded in &history.done {
        if let (Op::Put { table, .. }, Completion::Ok, Some(pid), Some(epoch)) =
            (&recorded.op, recorded.end, recorded.answer.pid, recorded.answer.epoch)
        {
            acked.push((recorded, (table, pid), epoch));
        }
    }

    let mut ended: Vec<usize> = (0..acked.len()).collect();
    ended.sort_by_key(|index| acked[*index].0.ended);
    let mut ended = ended.into_iter().peekable();
    let mut highest: HashMap<(&str, u32), u64> = HashMap::new();
    // `acked` is in the order of invocation.
    for (recorded, partition, epoch) in &acked {
        while let Some(index) = ended.next_if(|index| acked[*index].0.ended < recorded.invoked) {
            let (_, partition, epoch) = acked[index];
            let highest = highest.entry(partition).or_default();
            *highest = epoch.max(*highest);
        }

        let before = highest.get(partition).copied().unwrap_or(0);
        if *epoch < before {
            let (table, pid) = partition;
            let violation =
                format!("partition {pid} of {table} acknowledged in {epoch} after {before}");
            findings.regressed.push(violation);
        }
    }
}

impl Findings {
    fn conclude(self, staleness: Duration) -> CheckResult {
        let violations = [&self.lost, &self.stale, &self.doubled, &self.phantom, &self.regressed];
        let outcome = if violations.iter().any(|list| !list.is_empty()) {
            Outcome::Fail
        } else if !self.unread.is_empty() || self.acked == 0 {
            Outcome::Unknown
        } else {
            Outcome::Pass
        };

        let summary = format!(
            "set: {} rows acknowledged, {} of unknown outcome; {} reads looked for {} rows: {} lost, {} stale (worst \
             {staleness:.3?}), {} doubled, {} phantom, {} acknowledged in an old epoch, {} keys not read back",
            self.acked,
            self.unknown,
            self.reads,
            self.looked_for,
            self.lost.len(),
            self.stale.len(),
            self.doubled.len(),
            self.phantom.len(),
            self.regressed.len(),
            self.unread.len()
        );

        let named = |name: &'static str, list: Vec<String>| {
            list.into_iter().take(3).map(move |what| format!("{name}: {what}"))
        };
        let examples = named("lost", self.lost)
            .chain(named("stale", self.stale))
            .chain(named("doubled", self.doubled))
            .chain(named("phantom", self.phantom))
            .chain(named("epoch", self.regressed))
            .chain(named("unread", self.unread))
            .collect();
        CheckResult::new(outcome, summary, examples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Script};

    fn put(script: &mut Script, (from, to): (u64, u64), ts: u64, end: Completion, epoch: u64) {
        let op = Op::Put { table: "t".into(), key: "k".into(), ts, value: format!("v{ts}") };
        let answer = Answer { pid: Some(0), epoch: Some(epoch), ..Answer::default() };
        script.add(
            from,
            to,
            op,
            end,
            if end == Completion::Ok { answer } else { Answer::default() },
        );
    }

    fn scan(
        script: &mut Script,
        (from, to): (u64, u64),
        limit: usize,
        at: Option<&str>,
        ts: &[u64],
    ) {
        let at = at.map(Into::into);
        let op = Op::Scan { table: "t".into(), key: "k".into(), limit, at };
        let rows = Some(ts.iter().map(|ts| (*ts, format!("v{ts}"))).collect());
        script.add(from, to, op, Completion::Ok, Answer { rows, ..Answer::default() });
    }

    /// Returns a history in which rows 1 and 2 are acknowledged, 3 has an unknown outcome, and 4 is rejected.
    fn written() -> Script {
        let mut script = Script::default();
        put(&mut script, (10, 20), 1, Completion::Ok, 1);
        put(&mut script, (30, 40), 2, Completion::Ok, 1);
        put(&mut script, (50, u64::MAX), 3, Completion::Info, 0);
        put(&mut script, (60, 70), 4, Completion::Fail, 0);
        script
    }

    /// Returns the verdict and the kind of the first error.
    fn verdict(script: Script) -> (Outcome, String) {
        let verdict = check(&script.stored());
        let about = verdict.examples.first().and_then(|e| e.split(':').next()).unwrap_or_default();
        (verdict.outcome, about.to_owned())
    }

    fn with(scans: impl FnOnce(&mut Script)) -> (Outcome, String) {
        let mut script = written();
        scans(&mut script);
        verdict(script)
    }

    #[test]
    fn valid_histories_pass() {
        let pass = (Outcome::Pass, String::new());
        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[2, 1])), pass);

        // A row with an unknown outcome may exist, and may appear late.
        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[3, 2, 1])), pass);
        assert_eq!(
            with(|s| {
                scan(s, (100, 110), 0, None, &[2, 1]);
                scan(s, (120, 130), 0, None, &[3, 2, 1]);
                scan(s, (120, 130), 0, Some("a"), &[3, 2, 1]);
            }),
            pass
        );

        // A row may or may not be visible while its write is in flight. A read with a limit proves nothing about older
        // rows.
        assert_eq!(
            with(|s| {
                scan(s, (12, 18), 0, None, &[1]);
                scan(s, (25, 35), 0, None, &[1]);
                scan(s, (45, 48), 1, None, &[2]);
                scan(s, (100, 110), 0, None, &[2, 1]);
            }),
            pass
        );
    }

    #[test]
    fn each_violation_is_found() {
        let scan_all = |s: &mut Script| scan(s, (200, 210), 0, None, &[2, 1]);
        let fails = |about: &str| (Outcome::Fail, about.to_owned());

        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[1])), fails("lost"));
        let at_a_replica = with(|s| {
            scan_all(s);
            scan(s, (200, 220), 0, Some("b"), &[2]);
        });
        assert_eq!(at_a_replica, fails("lost"));

        let stale = with(|s| {
            scan(s, (41, 45), 1, None, &[1]);
            scan_all(s);
        });
        assert_eq!(stale, fails("stale"));

        let shown_and_gone = with(|s| {
            scan(s, (100, 110), 0, None, &[3, 2, 1]);
            scan_all(s);
        });
        assert_eq!(shown_and_gone, fails("lost"));

        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[2, 2, 1])), fails("doubled"));
        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[9, 2, 1])), fails("phantom"));
        assert_eq!(with(|s| scan(s, (100, 110), 0, None, &[4, 2, 1])), fails("phantom"));

        let too_early = with(|s| {
            scan(s, (22, 25), 0, None, &[2, 1]);
            scan_all(s);
        });
        assert_eq!(too_early, fails("phantom"));

        let other_bytes = with(|s| {
            scan_all(s);
            if let Some(rows) = s.0.last_mut().and_then(|d| d.answer.rows.as_mut()) {
                rows[0].1 = "x".into();
            }
        });
        assert_eq!(other_bytes, fails("phantom"));
    }

    #[test]
    fn acknowledgement_in_stale_epoch_fails() {
        let run = |second: (u64, u64)| {
            let mut script = Script::default();
            put(&mut script, (10, 20), 1, Completion::Ok, 2);
            put(&mut script, second, 2, Completion::Ok, 1);
            scan(&mut script, (100, 110), 0, None, &[2, 1]);
            verdict(script)
        };
        assert_eq!(run((21, 30)), (Outcome::Fail, "epoch".into()));
        assert_eq!(run((19, 30)).0, Outcome::Pass);
    }

    #[test]
    fn unread_keys_make_verdict_unknown() {
        assert_eq!(verdict(written()), (Outcome::Unknown, "unread".into()));
        assert_eq!(
            with(|s| scan(s, (100, 110), 2, None, &[2, 1])),
            (Outcome::Unknown, "unread".into())
        );
        assert_eq!(verdict(Script::default()).0, Outcome::Unknown);
    }
}
