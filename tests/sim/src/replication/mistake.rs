//! Deliberate mistakes for mutation testing. Each one breaks a rule of the protocol, and the simulation must detect it.

use stela_meta_state::mutations as metadata;
use stela_replica::mutations as replication;

use super::nameserver::MetaLogic;
use super::profile::{self, Profile};
use super::replica::{MakeCore, make_core};
use super::split::SplitMistake;

macro_rules! mistakes {
    (
        replication { $($b:ident: $switch:ident, $what:literal, $profile:expr;)* }
        metadata { $($r:ident: $rule:ident $(+ $with:ident)?, $rwhat:literal, $rprofile:expr;)* }
        splits { $($s:ident: $variant:ident, $swhat:literal;)* }
    ) => {
        $(
            struct $b;
            impl replication::Mutations for $b { const $switch: bool = true; }
        )*
        $(
            struct $r;
            impl metadata::Mutations for $r { const $rule: bool = true; }
            impl replication::Mutations for $r { $(const $with: bool = true;)? }
        )*

        /// All mistakes: those in the replica cores, in the metadata group, and in the tablets' handling of splits.
        pub const ALL: &[Mistake] = &[
            $(Mistake {
                name: stringify!($b),
                description: $what,
                profile: $profile,
                make_core: make_core::<$b>,
                meta_logic: || MetaLogic::with_mutations::<metadata::NoMutations>(true),
            },)*
            $(Mistake {
                name: stringify!($r),
                description: $rwhat,
                profile: $rprofile,
                make_core: make_core::<$r>,
                meta_logic: || MetaLogic::with_mutations::<$r>(false),
            },)*
            $(Mistake {
                name: stringify!($s),
                description: $swhat,
                profile: Profile { split_mistake: Some(SplitMistake::$variant), ..profile::SPLITS },
                make_core: make_core::<replication::NoMutations>,
                meta_logic: || MetaLogic::with_mutations::<metadata::NoMutations>(true),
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
    /// Builds replica cores that contain the mutation.
    pub make_core: MakeCore,
    /// Returns the logic of the metadata group with the mutation.
    pub meta_logic: fn() -> MetaLogic,
}

mistakes! {
    replication {
        B1: ACK_BEFORE_REMOVAL, "acknowledges before the removal of a member is committed", profile::PROPOSALS;
        B3: NO_EPOCH_CHECK, "a follower accepts records from any sender", profile::RECONNECTS;
        B4a: SERVE_LOG_END, "a new leader serves its log end before the barrier", profile::SWITCHES;
        B4b: SERVE_OLD_COMMIT, "a new leader serves at its old commit offset", profile::SWITCHES;
        B5a: FORGET_CANDIDATE, "a leader does not wait for a member while its addition is open", profile::PROPOSALS;
        B5c: ADD_BEFORE_BARRIER, "a leader adds members before its barrier", profile::SHRINKS;
        B6: RESUME_EPOCH, "a restarted leader resumes its epoch", profile::CRASHES;
        B7: REPEAT_TRUNCATE, "a follower obeys every order to truncate", profile::LATE_ORDERS;
        B8: SKIP_GRANT_WAIT, "a new leader ignores permits that it granted before", profile::STALE_READS;
        B9: OLD_ACKS, "a leader counts acknowledgements of earlier epochs", profile::LATE_ACKS;
        B11: ACK_BEFORE_SYNC, "acknowledges before the sync has ended", profile::CRASHES;
        B12: RESUME_AFTER_SURRENDER, "a leader continues after its surrender", profile::DRAINS;
        B13: READ_WITHOUT_PERMIT, "a leader reads without permits", profile::SWITCHES;
        B15: WEAKER_LEVEL, "the leader acknowledges alone what all must have", profile::LEADER_ALONE;
        B16: ZONES_ONLY_AT_ADMISSION, "acknowledges after the in-sync set has lost a required zone", profile::TWO_ZONES;
        B17: LEADER_ACK_IGNORES_ZONES, "a write with ack=leader bypasses min_insync_zones", profile::TWO_ZONES;
        B18: REPLICAS_ONLY_AT_ADMISSION, "acknowledges after the in-sync set has shrunk below min_insync", profile::TWO_COPIES;
        B19: COMMIT_WITHOUT_ELIGIBLE, "commits entries that an eligible replica lacks", profile::OUTAGES;
        B20: SKIP_FENCING, "a leader from outside the in-sync set ignores its predecessor's lease", profile::IDLE;
        B21: READ_WITHOUT_LEASE, "a leader reads without a lease while another replica is eligible", profile::IDLE;
        B24: LEAD_WITHOUT_SPLIT_POINT, "a replica of a child leads without the split point", profile::LOST_SEEDS;
    }
    metadata {
        B2: ELECT_OUTSIDE, "elects outside the in-sync set", profile::PROPOSALS;
        B5b: ADD_ANY_INCARNATION + KEEP_JOINED, "adds a member although another incarnation was proposed", profile::RETURNS;
        B10: TRUST_ALL, "a tablet that cannot prove its copy after a restart stays trusted", profile::INTERVAL;
        B14: TRUST_OLD_DISK, "an older image of a disk counts as the disk", profile::IMAGES;
        B22: KEEP_ELIGIBILITY, "a replica that has lost its disk stays eligible", profile::IDLE;
        B23: CONFIRM_WITHOUT_PROOF, "an eligible replica is trusted to have the entry at the commit limit", profile::OUTAGES;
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
