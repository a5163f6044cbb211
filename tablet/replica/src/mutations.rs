//! Deliberate bugs that the simulation enables one at a time, to prove that its checks detect them.
//!
//! Tablets always use [`NoMutations`]. Its switches are all `false`, so the compiler removes the mutated code. The
//! mutations from `B1` to `B23` that are missing here are in the meta group's code.

/// Selects the active mutations. Each constant violates one rule.
pub trait Mutations: 'static {
    /// B1: a member leaves the commit set as soon as its removal is proposed (violates R6).
    fn ack_before_removal() -> bool {
        false
    }

    /// B3: a follower checks only the offsets of records, not their epoch or sender (violates R3, R5).
    fn no_epoch_check() -> bool {
        false
    }

    /// B4a: a new leader immediately serves its entire log (violates R10).
    fn serve_log_end() -> bool {
        false
    }

    /// B4b: a new leader immediately serves up to its previous commit offset (violates R10).
    fn serve_old_commit() -> bool {
        false
    }

    /// B5a: a candidate is not in the commit set while its addition is pending (violates R8).
    fn forget_candidate() -> bool {
        false
    }

    /// B5c: a leader adds members before its barrier, using an outdated commit offset (violates R8).
    fn add_before_barrier() -> bool {
        false
    }

    /// B6: a restarted leader continues in its old epoch (violates R1).
    fn resume_epoch() -> bool {
        false
    }

    /// B7: a follower obeys every truncation request, including duplicates (violates R4).
    fn repeat_truncate() -> bool {
        false
    }

    /// B8: a new leader does not wait for the permits that it granted to expire (violates R11).
    fn skip_grant_wait() -> bool {
        false
    }

    /// B9: a leader counts acknowledgements of earlier epochs (violates R3).
    fn old_acks() -> bool {
        false
    }

    /// B11: a write counts as durable before it is synced (violates R6, R24).
    fn ack_before_sync() -> bool {
        false
    }

    /// B12: a leader continues to lead after surrendering (violates R12).
    fn resume_after_surrender() -> bool {
        false
    }

    /// B13: a leader reads without permits (violates R11).
    fn read_without_permit() -> bool {
        false
    }

    /// B15: a table's `ack=leader` overrides a stronger level that a write requests (violates R34).
    fn weaker_level() -> bool {
        false
    }

    /// B16: a leader checks `min_insync_zones` on admission, but not on acknowledgement (violates R36).
    fn zones_only_at_admission() -> bool {
        false
    }

    /// B17: a write that requests `ack=leader` is exempt from `min_insync_zones` (violates R36b).
    fn leader_ack_ignores_zones() -> bool {
        false
    }

    /// B18: a leader checks `min_insync` on admission, but not on acknowledgement (violates R36).
    fn replicas_only_at_admission() -> bool {
        false
    }

    /// B19: a leader commits entries that an eligible replica lacks, and only withholds their acknowledgements
    /// (violates R47).
    fn commit_without_eligible() -> bool {
        false
    }

    /// B20: a leader from outside the in-sync set serves before its predecessors are fenced (violates R50).
    fn skip_fencing() -> bool {
        false
    }

    /// B21: a leader reads without a lease although an eligible replica may have replaced it (violates R50).
    fn read_without_lease() -> bool {
        false
    }

    /// B24: a replica of a child leads although it lacks the split point (violates S8).
    fn lead_without_split_point() -> bool {
        false
    }

    /// B31: a majority keeps its eligible replicas until the next write (violates R47).
    fn revoke_only_for_writes() -> bool {
        false
    }

    /// B32: a new leader that stays alone commits its last entries after a timeout (violates R48).
    fn commit_tail_alone() -> bool {
        false
    }

    /// B33: only followers are judged, so a leader that stalls keeps its partitions (violates R7b).
    fn leader_is_never_slow() -> bool {
        false
    }

    /// B34: a leader removes followers that stall no more than it does itself (violates R7b).
    fn ignore_own_stalls() -> bool {
        false
    }

    /// B35: a server collects no penalty, however often it lags (violates R7b).
    fn forget_offenses() -> bool {
        false
    }

    /// B36: a follower stays out for a while after every removal (violates R7b).
    fn delay_every_return() -> bool {
        false
    }

    /// B37: the commit offset does not wait for a follower that is about to join (violates R8).
    fn outrun_candidates() -> bool {
        false
    }

    /// Part of B5b: a leader keeps the acknowledgements of a replica that has been recreated (violates R8).
    fn keep_joined() -> bool {
        false
    }
}

/// The correct behavior, which every tablet uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NoMutations;

impl Mutations for NoMutations {}
