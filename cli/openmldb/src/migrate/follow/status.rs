//! Decides from a leader's reports whether a partition is up to date, is waiting, or cannot be followed. This module
//! does no I/O.
//!
//! Terms are unreliable, because a restarted leader has a lower term and may have lost the tail of its log. Instead,
//! each leader that adds the receiver resends the last stored entry, and no later entry is stored until that one has
//! matched. If a batch was interrupted, the last entry of that batch is compared instead.
//!
//! Entries are compared by their *fingerprint*, a hash of their contents. The leader's *offset* is its last log index.

use std::fmt;
use std::time::{Duration, Instant};

use crate::entry::Entry;
use crate::push::messages::Manifest;
use crate::push::receiver::AppendError;
use crate::push::tables::Term;
use anyhow::{Result, bail};

use super::progress::PartitionProgress;

/// How long a leader's log may be shorter than the stored one. A leader reports that it is serving slightly before it
/// reports its offset.
const SHORT_LOG_TIMEOUT: Duration = Duration::from_secs(3);
/// A leader that reports offset 0 and no state may be loading, so its log counts as empty only after this time.
const EMPTY_LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for entry 1, which a leader finds without seeking.
const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// After this time without entries, the progress line names the entry that the leader is seeking.
const SEEK_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// A leader's report about one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct LeaderReport {
    /// The leader's last log index.
    pub(super) offset: u64,
    /// Whether the leader is loading the partition, or `None` if the tablet does not report its state.
    pub(super) is_loading: Option<bool>,
    /// The number of rows in the first index at that offset, including deleted rows that are not yet collected.
    pub(super) rows: Option<u64>,
    /// The last entry that the receiver has acknowledged to this leader, or `None` if the receiver is not registered.
    pub(super) acknowledged: Option<u64>,
    pub(super) snapshot: Option<Manifest>,
}

/// The in-memory status of a followed partition, which can be read without waiting for a write.
#[derive(Default)]
pub(super) struct PartitionStatus {
    pub(super) progress: PartitionProgress,
    /// The partition's terms, as reported by the nameserver.
    pub(super) terms: Vec<Term>,
    /// The newest term when the snapshot was fetched.
    pub(super) fetched_in: Option<u64>,
    /// The report of the current round, or `None` if the leader has not responded.
    pub(super) report: Option<LeaderReport>,
    /// The leader's last log index in the previous round.
    pub(super) previous_leader_offset: Option<u64>,
    /// Since when the leader has had entries to send but has sent none.
    pub(super) silent_since: Option<Instant>,
    /// Since when the leader's log has been shorter than the stored log.
    short_log_since: Option<Instant>,
    /// Since when the leader has reported offset 0 and no state.
    unclear_since: Option<Instant>,
    /// Whether `unclear_since` is too recent to conclude that the leader's log is empty.
    may_be_loading: bool,
    /// Whether the leader has resent the last stored entry since it added the receiver.
    is_verified: bool,
    /// A stored log index at which the leader has a different entry.
    pub(super) replaced: Option<u64>,
    /// Whether any entries have arrived.
    pub(super) has_received: bool,
    /// Whether entries are being stored right now.
    pub(super) storing: bool,
    /// Whether the receiver must be removed from the leader and added again.
    pub(super) needs_reregistration: bool,
    /// Whether the table was dropped in Stela.
    pub(super) dropped: bool,
    /// The reason why the last entries were rejected.
    pub(super) last_rejection: Option<String>,
}

impl PartitionStatus {
    /// Returns the leader's report, unless the leader is still loading.
    fn serving(&self) -> Option<&LeaderReport> {
        self.report.as_ref().filter(|report| {
            // If the tablet reports no state, offset 0 in a log that is known to have had entries counts as loading.
            let had_entries = self.progress.last > 0
                || report.snapshot.as_ref().is_some_and(|snapshot| snapshot.offset > 0);
            !report.is_loading.unwrap_or(report.offset == 0 && had_entries)
        })
    }

    /// Returns the leader's last log index, or `None` if it is unreachable or loading.
    pub(super) fn leader_offset(&self) -> Option<u64> {
        self.serving().map(|report| report.offset)
    }

    /// Whether the leader must resend the last stored entry.
    fn needs_verification(&self) -> bool {
        !self.is_verified && self.progress.fingerprint.is_some() && !self.verifies_by_batch()
    }

    /// Whether the last entry of an interrupted batch verifies the leader's log instead. That batch must arrive in one
    /// request, which may have no room for the entry before it.
    fn verifies_by_batch(&self) -> bool {
        !self.is_verified && self.progress.batch.is_some_and(|batch| batch.fingerprint.is_some())
    }

    /// Records a report. `reach` is the last entry that may have been stored before the leader was polled.
    pub(super) fn record_report(&mut self, report: LeaderReport, reach: u64, now: Instant) {
        // A leader that does not list the receiver may be new or restarted, so its log must be verified again.
        self.is_verified &= report.acknowledged.is_some();
        // A receiver registered by a killed process is already past the entry that must be verified.
        if let Some(acknowledged) = report.acknowledged {
            let is_past_last_entry =
                self.needs_verification() && acknowledged >= self.progress.last;
            let is_past_batch_start = self.verifies_by_batch() && acknowledged > self.progress.last;
            self.needs_reregistration |= is_past_last_entry || is_past_batch_start;
        }

        let is_unclear = report.offset == 0 && report.is_loading.is_none();
        self.unclear_since = is_unclear.then(|| self.unclear_since.unwrap_or(now));
        self.may_be_loading =
            self.unclear_since.is_some_and(|since| now - since <= EMPTY_LOG_TIMEOUT);

        // Each timer starts when its condition is first seen, and is cleared as soon as the condition ends.
        self.report = Some(report);
        let end = self.leader_offset();
        let is_short = end.is_some_and(|end| end < reach);
        self.short_log_since = is_short.then(|| self.short_log_since.unwrap_or(now));
        let has_more = end.is_some_and(|end| end > self.progress.last || self.needs_verification());
        self.silent_since = (has_more && !self.storing).then(|| self.silent_since.unwrap_or(now));
    }

    /// Handles a leader adding the receiver. Returns the log index after which the leader must send.
    pub(super) fn attach(&mut self) -> u64 {
        self.is_verified = false;
        self.last_rejection = None;
        // Claiming one entry less makes the leader resend the last stored one.
        self.progress.last.saturating_sub(self.needs_verification().into())
    }

    /// Records that the leader's entries were rejected.
    pub(super) fn record_rejection<E: fmt::Display>(&mut self, error: &AppendError<E>) {
        self.needs_reregistration |=
            matches!(error, AppendError::Gap { .. } | AppendError::StaleTerm { .. });
        // A leader that sends only later entries does not show that it has the next one.
        if !matches!(error, AppendError::Gap { .. }) {
            self.silent_since = None;
        }
        self.last_rejection = Some(error.to_string());
    }

    /// Compares a resent entry with the last stored one.
    pub(super) fn verify(&mut self, entry: &Entry) -> Result<()> {
        if self.progress.fingerprint.is_some_and(|stored| stored != entry.fingerprint()) {
            self.replaced = Some(entry.log_index);
            bail!("entry {} is not the one that was received before", entry.log_index);
        }

        self.is_verified = true;
        self.silent_since = None;
        self.last_rejection = None;
        Ok(())
    }

    /// Checks that new entries continue the stored ones.
    pub(super) fn validate_entries(&mut self) -> Result<()> {
        if let Some(entry) = self.replaced_entry() {
            bail!("the present leader does not have entry {entry}");
        }
        if self.needs_verification() {
            self.needs_reregistration = true;
            bail!("the leader has to send entry {} again", self.progress.last);
        }
        self.is_verified = true;
        Ok(())
    }

    /// Returns a stored entry that the current leader does not have, if one is known.
    fn replaced_entry(&self) -> Option<u64> {
        if self.replaced.is_some() || self.progress.fingerprint.is_some() {
            return self.replaced;
        }

        // Without a fingerprint, the only evidence is a later term that starts within the stored log.
        let fetch_term = self.fetched_in?;
        let elections = self.terms.iter().filter(|term| term.term > fetch_term);
        elections.map(|term| term.first).find(|first| (1..=self.progress.last).contains(first))
    }

    /// Whether the stored log equals the leader's log.
    pub(super) fn is_up_to_date(&self) -> bool {
        let last = self.progress.last;
        let is_acknowledged = |report: &LeaderReport| {
            self.progress.fingerprint.is_none()
                || report.acknowledged.is_some_and(|index| index >= last)
        };
        self.serving().is_some_and(|report| report.offset == last && is_acknowledged(report))
            && self.progress.max_possibly_stored() == last
            && !self.may_be_loading
            && !self.needs_verification()
            && self.replaced_entry().is_none()
    }

    /// Returns the leader's row count, if the stored log equals the leader's log.
    pub(super) fn source_rows(&self) -> Option<u64> {
        self.serving()?.rows.filter(|_| self.is_up_to_date())
    }

    /// Describes why the stored entries are not a prefix of the leader's log, if they are not.
    pub(super) fn divergence(&self, now: Instant) -> Option<String> {
        let reach = self.progress.max_possibly_stored();
        let stays_short = self.short_log_since.is_some_and(|since| now - since > SHORT_LOG_TIMEOUT);
        if stays_short && let Some(end) = self.leader_offset() {
            return Some(format!(
                "the entries {} to {reach} were stored, but the present leader of OpenMLDB does not have them",
                end + 1
            ));
        }

        let entry = self.replaced_entry()?;
        Some(format!(
            "entries up to {reach} were stored, but the present leader of OpenMLDB does not have them all: its entry {entry} is another one"
        ))
    }

    /// Returns the log index at which the leader had no rows, although earlier rows are stored. This results from
    /// `TRUNCATE`, or from the expiry of all rows.
    pub(super) fn emptied_at(&self) -> Option<u64> {
        let snapshot = self.report.as_ref()?.snapshot.as_ref()?;
        let PartitionProgress { last, rows, empty_at, .. } = self.progress;

        let is_empty = snapshot.count == Some(0);
        let has_earlier_rows = rows > 0 && empty_at.is_some_and(|index| index < snapshot.offset);
        (is_empty && has_earlier_rows && snapshot.offset <= last).then_some(snapshot.offset)
    }

    /// Whether the leader has probably deleted the next entry. It never deletes entries after its snapshot, so those
    /// are awaited without a timeout.
    pub(super) fn is_log_missing(&self, seek_timeout: Duration, now: Instant) -> bool {
        // The leader must send the last stored entry if that is unverified, and otherwise the one after it.
        let needed = self.progress.last + u64::from(!self.needs_verification());
        let snapshot = self.serving().and_then(|report| report.snapshot.as_ref());
        let timeout =
            if needed == 1 { FIRST_ENTRY_TIMEOUT.min(seek_timeout) } else { seek_timeout };
        snapshot.is_none_or(|snapshot| needed <= snapshot.offset)
            && self.silent_since.is_some_and(|since| now - since > timeout)
    }

    /// Describes what the partition is waiting for, if anything unusual.
    pub(super) fn wait_reason(&self, now: Instant) -> Option<String> {
        if self.report.is_none() {
            return Some("its leader does not answer".into());
        }
        if self.leader_offset().is_none() {
            return Some("its leader is loading it".into());
        }
        if self.last_rejection.is_some() && !self.is_up_to_date() {
            return self.last_rejection.clone();
        }

        let silence = now - self.silent_since?;
        if silence <= SEEK_NOTICE_DELAY {
            return None;
        }
        let entry = self.progress.last.max(1);
        let seconds = silence.as_secs();
        Some(format!("its leader has been seeking entry {entry} in its binlog for {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::progress::BatchEnd;
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn entry(value: &'static str) -> Entry {
        Entry { log_index: 80, value: value.into(), ..Entry::default() }
    }

    /// A partition with 80 stored entries, whose leader has just added the receiver.
    fn attached() -> PartitionStatus {
        let fingerprint = Some(entry("stored").fingerprint());
        let progress = PartitionProgress {
            last: 80,
            rows: 70,
            fingerprint,
            empty_at: Some(9),
            ..PartitionProgress::default()
        };
        let mut seen = PartitionStatus { progress, ..PartitionStatus::default() };
        assert_eq!(seen.attach(), 79);
        seen
    }

    fn report(offset: u64, snapshot: u64) -> LeaderReport {
        let snapshot = Some(Manifest { offset: snapshot, ..Manifest::default() });
        LeaderReport {
            offset,
            is_loading: Some(false),
            acknowledged: Some(offset.min(80)),
            snapshot,
            rows: None,
        }
    }

    #[test]
    fn a_log_of_the_same_length_counts_only_with_the_same_last_entry() {
        for (value, is_same) in [("stored", true), ("rewritten", false)] {
            let mut seen = attached();
            let now = Instant::now();
            seen.record_report(report(80, 0), 80, now);
            assert!(!seen.is_up_to_date() && seen.validate_entries().is_err());
            assert_eq!(seen.verify(&entry(value)).is_ok(), is_same);
            assert_eq!((seen.is_up_to_date(), seen.divergence(now).is_none()), (is_same, is_same));
        }
    }

    #[test]
    fn an_interrupted_batch_is_resent_without_the_entry_before_it() {
        let mut seen = attached();
        let now = Instant::now();
        seen.progress.batch = Some(BatchEnd { last: 112, term: 1, fingerprint: Some(7) });
        // A request holds 32 entries, so it must start at 81 to include 112.
        assert_eq!(seen.attach(), 80);
        seen.record_report(report(112, 0), 112, now);
        assert!(!seen.needs_reregistration && !seen.is_up_to_date());
        // A killed process may have acknowledged the batch without checkpointing it.
        seen.record_report(LeaderReport { acknowledged: Some(112), ..report(112, 0) }, 112, now);
        assert!(seen.needs_reregistration);
        assert!(seen.validate_entries().is_ok());
    }

    #[test]
    fn a_loading_leader_is_waited_for_and_a_shorter_log_is_an_error() {
        let mut seen = attached();
        let now = Instant::now();
        for is_loading in [Some(true), None] {
            seen.record_report(LeaderReport { is_loading, ..report(0, 0) }, 80, now);
            assert_eq!((seen.leader_offset(), seen.divergence(now + MINUTE)), (None, None));
        }
        seen.record_report(report(77, 0), 80, now);
        assert_eq!(seen.divergence(now), None);
        assert!(seen.divergence(now + MINUTE).unwrap().contains("78 to 80"));
    }

    #[test]
    fn only_entries_before_the_snapshot_can_be_missing() {
        for (snapshot, is_missing) in [(60, false), (90, true)] {
            let mut seen = attached();
            let now = Instant::now();
            seen.record_report(report(100, snapshot), 80, now);
            assert!(!seen.is_log_missing(MINUTE, now + MINUTE / 2));
            assert_eq!(seen.is_log_missing(MINUTE, now + 100 * MINUTE), is_missing);
        }
    }

    #[test]
    fn an_earlier_rejection_does_not_hide_a_missing_log() {
        let errors: [AppendError<&str>; 2] =
            [AppendError::QueueFull, AppendError::Gap { found: 91, previous: 80 }];
        for error in errors {
            let mut seen = attached();
            let now = Instant::now();
            seen.record_rejection(&error);
            seen.record_report(report(100, 90), 80, now);
            assert!(seen.is_log_missing(MINUTE, now + 2 * MINUTE), "{error}");
        }
    }

    #[test]
    fn a_leader_whose_next_entries_are_rejected_is_not_silent() {
        let mut seen = attached();
        let now = Instant::now();
        seen.record_report(report(100, 90), 80, now);
        seen.record_rejection(&AppendError::Sink("its rows are being compared"));
        seen.record_report(report(100, 90), 80, now + 2 * MINUTE);
        assert!(!seen.is_log_missing(MINUTE, now + 2 * MINUTE));
    }

    #[test]
    fn an_empty_snapshot_shows_a_truncation_unless_all_rows_were_deleted() {
        for (offset, emptied) in [(9, None), (50, Some(50)), (90, None)] {
            let mut seen = attached();
            let snapshot = Some(Manifest { offset, count: Some(0), name: "1.sdb".into() });
            seen.record_report(LeaderReport { snapshot, ..report(100, 0) }, 80, Instant::now());
            assert_eq!(seen.emptied_at(), emptied);
        }
    }

    #[test]
    fn offset_0_without_a_state_counts_as_an_empty_log_only_after_a_while() {
        let mut seen = PartitionStatus::default();
        let now = Instant::now();
        for (at, is_up_to_date) in [(now, false), (now + MINUTE, true)] {
            seen.record_report(LeaderReport { is_loading: None, ..report(0, 0) }, 0, at);
            assert_eq!(seen.is_up_to_date(), is_up_to_date);
        }
    }
}
