//! Planted mistakes: rules that the simulation can break one at a time, to prove that it would notice.
//!
//! Invariants: tablets run [`NoMutations`] only. Each switch is a constant, so the compiler removes it there. The names
//! (`B1`...) are those of the table in the rules; the ones that are missing here are broken in the meta group's code.

/// The planted mistakes that are active. Each constant breaks one rule.
pub trait Mutations {
    /// B1: a member does not count from the moment its removal is proposed (against R6).
    const ACK_BEFORE_REMOVAL: bool = false;
    /// B3: a follower checks the offsets of records only, not their leader (against R3, R5).
    const NO_EPOCH_CHECK: bool = false;
    /// B4a: a new leader serves at once, with everything in its log (against R10).
    const SERVE_LOG_END: bool = false;
    /// B4b: a new leader serves at once, up to the commit offset that it knew before (against R10).
    const SERVE_OLD_COMMIT: bool = false;
    /// B5a: a candidate does not count while its addition is pending (against R8).
    const FORGET_CANDIDATE: bool = false;
    /// B5c: a leader adds members before its barrier, by a commit offset that it does not know yet (against R8).
    const ADD_BEFORE_BARRIER: bool = false;
    /// B6: a restarted leader continues in its epoch (against R1).
    const RESUME_EPOCH: bool = false;
    /// B7: a follower carries out every order to cut its log, also a repeated one (against R4).
    const REPEAT_TRUNCATE: bool = false;
    /// B8: a new leader does not wait for the permits that it granted (against R11).
    const SKIP_GRANT_WAIT: bool = false;
    /// B9: a leader counts acknowledgements of earlier epochs (against R3).
    const OLD_ACKS: bool = false;
    /// B11: a write counts as stored before it is synced (against R6, R24).
    const ACK_BEFORE_SYNC: bool = false;
    /// B12: a leader surrenders and continues to lead (against R12).
    const RESUME_AFTER_SURRENDER: bool = false;
    /// B13: a leader reads without permits (against R11).
    const READ_WITHOUT_PERMIT: bool = false;
    /// B15: where the leader alone is enough for a table, it is enough for every write (against R34).
    const WEAKER_LEVEL: bool = false;
    /// B5b, in part: a leader relies on what the former copy of a replica had (against R8).
    const KEEP_JOINED: bool = false;
}

/// No mistake: used by every tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NoMutations;

impl Mutations for NoMutations {}
