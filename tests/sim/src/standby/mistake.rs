//! Deliberate violations of the protocol's rules, which prove that the oracle can detect them.

use super::world::{NOT_CONVERGED, run};

/// A rule violation that the simulated servers commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// A leader writes no new marker after a clean election (violates X3).
    NoMarkerAfterCleanElection,
    /// A leader accepts writes after its seal (violates X4).
    WriteAfterSeal,
    /// The primary sends entries before they are committed (violates X5).
    SendUncommitted,
    /// A standby appends by offset, without comparing histories (violates X6).
    AppendByOffset,
    /// A standby rewinds without saving its entries (violates X7).
    RewindWithoutSaving,
    /// A deposed leader sends watermarks (violates X8).
    WatermarkWithoutPermit,
    /// A sealed log has watermarks (violates X8).
    WatermarkAfterSeal,
    /// The successor reports a seal before committing it (violates X9).
    ReportUncommittedSeal,
    /// The switchover completes as soon as one partition is drained (violates X9).
    CompleteAfterFirstSeal,
    /// The successor promotes itself once it has all seals (violates X9).
    PromoteWithoutHandover,
    /// The seals of an aborted switchover count for the next one (violates X10).
    ReuseAbortedSeals,
    /// Markers have no nonce, so a rolled-back cluster repeats them (violates X3).
    RepeatMarkers,
    /// A standby follows any later marker, although the primary has lost entries (violates X15).
    FollowPrimaryBackwards,
    /// Only the entries that are still in the log can be read from `lost+found` (violates X7).
    SaveOnlyTheLog,
    /// A standby takes every catalog for a continuation of its own (violates X16).
    AssumeCatalogHistory,
}

impl Mistake {
    /// All mistakes.
    pub const ALL: [Self; 15] = [
        Self::NoMarkerAfterCleanElection,
        Self::WriteAfterSeal,
        Self::SendUncommitted,
        Self::AppendByOffset,
        Self::RewindWithoutSaving,
        Self::WatermarkWithoutPermit,
        Self::WatermarkAfterSeal,
        Self::ReportUncommittedSeal,
        Self::CompleteAfterFirstSeal,
        Self::PromoteWithoutHandover,
        Self::ReuseAbortedSeals,
        Self::RepeatMarkers,
        Self::FollowPrimaryBackwards,
        Self::SaveOnlyTheLog,
        Self::AssumeCatalogHistory,
    ];

    /// Returns the first of these seeds in which the mistake violates a safety invariant, and the violation.
    pub fn find_detecting_seed(self, first_seed: u64, seeds: u64) -> Option<(u64, String)> {
        let violation = |seed| run(seed, Some(self)).0.err().filter(|text| text != NOT_CONVERGED);
        (first_seed..first_seed.saturating_add(seeds))
            .find_map(|seed| Some((seed, violation(seed)?)))
    }
}
