//! Deliberate mistakes for mutation testing. Each one breaks a rule of the protocol, and the simulation must detect it.

use std::cell::Cell;

use stela_meta_state::mutations as metadata;
use stela_replica::mutations as replication;

use super::profile::{self, Profile};
use super::split::SplitMistake;

thread_local! {
    /// The mistake of the run on this thread.
    static ACTIVE: Cell<Option<Id>> = const { Cell::new(None) };
}

/// The mutations of the mistake that was last [activated](Mistake::activate) on this thread. One type serves all
/// mistakes, because the replica core and the planner are compiled once for each type.
pub struct ActiveMutations;

macro_rules! mistakes {
    (
        replication { $($b:ident: $switch:ident, $what:literal, $profile:expr;)* }
        liveness { $($l:ident: $lswitch:ident, $lwhat:literal, $lprofile:expr;)* }
        metadata { $($r:ident: $rule:ident $(+ $with:ident)?, $rwhat:literal, $rprofile:expr;)* }
        splits { $($s:ident: $variant:ident, $swhat:literal;)* }
    ) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum Id { $($b,)* $($l,)* $($r,)* $($s,)* }

        impl replication::Mutations for ActiveMutations {
            $(fn $switch() -> bool { ACTIVE.get() == Some(Id::$b) })*
            $(fn $lswitch() -> bool { ACTIVE.get() == Some(Id::$l) })*
            $($(fn $with() -> bool { ACTIVE.get() == Some(Id::$r) })?)*
        }

        impl metadata::Mutations for ActiveMutations {
            $(fn $rule() -> bool { ACTIVE.get() == Some(Id::$r) })*
        }

        /// All mistakes: those in the replica cores, in the metadata group, and in the tablets' handling of splits.
        pub const ALL: &[Mistake] = &[
            $(Mistake {
                name: stringify!($b),
                description: $what,
                profile: $profile,
                id: Id::$b,
                is_in_metadata: false,
                is_safe: false,
            },)*
            $(Mistake {
                name: stringify!($l),
                description: $lwhat,
                profile: $lprofile,
                id: Id::$l,
                is_in_metadata: false,
                is_safe: true,
            },)*
            $(Mistake {
                name: stringify!($r),
                description: $rwhat,
                profile: $rprofile,
                id: Id::$r,
                is_in_metadata: true,
                is_safe: false,
            },)*
            $(Mistake {
                name: stringify!($s),
                description: $swhat,
                profile: Profile { split_mistake: Some(SplitMistake::$variant), ..profile::SPLITS },
                id: Id::$s,
                is_in_metadata: false,
                is_safe: false,
            },)*
        ];
    };
}

/// A deliberate violation of one rule.
#[derive(Clone, Copy)]
pub struct Mistake {
    /// The name under which the documentation lists the mistake, such as `B8`.
    pub name: &'static str,
    /// A description of the faulty behavior.
    pub description: &'static str,
    /// The profile whose faults expose the mistake.
    pub profile: Profile,
    id: Id,
    /// Whether the metadata group makes the mistake, which then breaks the invariants of its own state.
    pub(super) is_in_metadata: bool,
    /// Whether the mistake only makes partitions unavailable, so that the liveness oracle must detect it.
    pub(super) is_safe: bool,
}

impl Mistake {
    /// Makes [`ActiveMutations`] stand for this mistake on the current thread.
    pub(super) fn activate(&self) {
        ACTIVE.set(Some(self.id));
    }

    /// Makes [`ActiveMutations`] stand for the correct behavior on the current thread.
    pub(super) fn deactivate() {
        ACTIVE.set(None);
    }
}

mistakes! {
    replication {
        B1: ack_before_removal, "acknowledges before the removal of a member is committed", profile::PROPOSALS;
        B3: no_epoch_check, "a follower accepts records from any sender", profile::RECONNECTS;
        B4a: serve_log_end, "a new leader serves its log end before the barrier", profile::SWITCHES;
        B4b: serve_old_commit, "a new leader serves at its old commit offset", profile::SWITCHES;
        B5a: forget_candidate, "a leader does not wait for a member while its addition is open", profile::PROPOSALS;
        B5c: add_before_barrier, "a leader adds members before its barrier", profile::SHRINKS;
        B6: resume_epoch, "a restarted leader resumes its epoch", profile::CRASHES;
        B7: repeat_truncate, "a follower obeys every order to truncate", profile::LATE_ORDERS;
        B8: skip_grant_wait, "a new leader ignores permits that it granted before", profile::STALE_READS;
        B9: old_acks, "a leader counts acknowledgements of earlier epochs", profile::LATE_ACKS;
        B11: ack_before_sync, "acknowledges before the sync has ended", profile::CRASHES;
        B12: resume_after_surrender, "a leader continues after its surrender", profile::DRAINS;
        B13: read_without_permit, "a leader reads without permits", profile::SWITCHES;
        B15: weaker_level, "the leader acknowledges alone what all must have", profile::LEADER_ALONE;
        B16: zones_only_at_admission, "acknowledges after the in-sync set has lost a required zone", profile::TWO_ZONES;
        B17: leader_ack_ignores_zones, "a write with ack=leader bypasses min_insync_zones", profile::TWO_ZONES;
        B18: replicas_only_at_admission, "acknowledges after the in-sync set has shrunk below min_insync", profile::TWO_COPIES;
        B19: commit_without_eligible, "commits entries that an eligible replica lacks", profile::OUTAGES;
        B20: skip_fencing, "a leader from outside the in-sync set ignores its predecessor's lease", profile::IDLE;
        B21: read_without_lease, "a leader reads without a lease while another replica is eligible", profile::IDLE_HALVES;
        B24: lead_without_split_point, "a replica of a child leads without the split point", profile::LOST_SEEDS;
    }
    liveness {
        B31: revoke_only_for_writes, "a majority keeps its eligible replicas until the next write", profile::IDLE;
        B32: commit_tail_alone, "a lone leader commits its last entries after a timeout", profile::LONE_LEADERS;
        B33: leader_is_never_slow, "a leader judges only its followers", profile::SLOW_SERVERS;
        B34: ignore_own_stalls, "a leader removes followers that stall no more than it does", profile::SLOW_SERVERS;
        B35: forget_offenses, "a server that keeps lagging never becomes slow", profile::SLOW_SERVERS;
        B36: delay_every_return, "a follower stays out after a single pause", profile::SLOW_SERVERS;
        B37: outrun_candidates, "a leader commits without a follower that is about to join", profile::SLOW_SERVERS;
    }
    metadata {
        B2: elect_outside, "elects outside the in-sync set", profile::PROPOSALS;
        B5b: add_any_incarnation + keep_joined, "adds a member although another incarnation was proposed", profile::RETURNS;
        B10: trust_all, "a tablet that cannot prove its copy after a restart stays trusted", profile::INTERVAL;
        B14: trust_old_disk, "an older image of a disk counts as the disk", profile::IMAGES;
        B22: keep_eligibility, "a replica that has lost its disk stays eligible", profile::IDLE;
        B23: confirm_without_proof, "an eligible replica is trusted to have the entry at the commit limit", profile::OUTAGES;
    }
    splits {
        B25: WriteBeforeSplitEntry, "a leader accepts writes before its split entry";
        B26: SeedFromLogEnd, "a seed includes entries after the split point";
        B27: ApplyBeforeSeed, "a parent drops the rows of a child that is not seeded";
        B28: IgnoreDefinition, "a parent serves its child's keys until it applies the split entry";
        B29: IgnoreRoutedCount, "a scan is served although its client does not know the split";
        B30: RejectRetries, "a retry with a moved key is rejected although it was applied";
    }
}
