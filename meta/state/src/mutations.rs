//! Deliberate bugs that the simulation enables one at a time, to prove that it detects them.
//!
//! Invariants: the released binary uses only [`NoMutations`]. Its switches are all `false`, so the compiler
//! removes the bugs.

/// A set of deliberate bugs. Each constant violates one rule.
pub trait Mutations {
    /// B2: elects the replica with the largest offset, even outside the in-sync set (violates R13).
    fn elect_outside() -> bool {
        false
    }

    /// B5b: adds a member even if the proposal names another incarnation (violates R8).
    fn add_any_incarnation() -> bool {
        false
    }

    /// B10: keeps trusting a restarted member that cannot prove its replica intact (violates R14).
    fn trust_all() -> bool {
        false
    }

    /// B14: treats a tablet with a stale disk snapshot as complete (violates R13 and R14b).
    fn trust_old_disk() -> bool {
        false
    }

    /// B22: a replica stays eligible although it cannot prove itself intact after a restart (violates R46).
    fn keep_eligibility() -> bool {
        false
    }

    /// B23: confirms an eligible replica without proof that it has the entry at the commit limit (violates R48).
    fn confirm_without_proof() -> bool {
        false
    }
}

/// The correct behavior, which every real nameserver uses.
#[derive(Clone, Copy, Debug)]
pub struct NoMutations;

impl Mutations for NoMutations {}
