//! Deliberate bugs that the simulation enables one at a time, to prove that it detects them.
//!
//! Invariants: the released binary uses only [`NoMutations`]. Every switch is a constant, so the bugs are not compiled
//! in.

/// A set of deliberate bugs. Each constant violates one rule.
pub trait Mutations {
    /// B2: elects the replica with the largest offset, even outside the in-sync set (violates R13).
    const ELECT_OUTSIDE: bool = false;
    /// B5b: adds a member even if the proposal names another incarnation (violates R8).
    const ADD_ANY_INCARNATION: bool = false;
    /// B10: keeps trusting a restarted member that cannot prove its replica intact (violates R14).
    const TRUST_ALL: bool = false;
    /// B14: treats a tablet with a stale disk snapshot as complete (violates R13 and R14b).
    const TRUST_OLD_DISK: bool = false;
    /// B22: a replica stays eligible although it cannot prove itself intact after a restart (violates R46).
    const KEEP_ELIGIBILITY: bool = false;
    /// B23: confirms an eligible replica without proof that it has the entry at the commit limit (violates R48).
    const CONFIRM_WITHOUT_PROOF: bool = false;
}

/// The correct behavior, which every real nameserver uses.
#[derive(Clone, Copy, Debug)]
pub struct NoMutations;

impl Mutations for NoMutations {}
