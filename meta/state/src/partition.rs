//! The metadata of one partition: its replicas, its in-sync set and the history of its leaders.

use serde::{Deserialize, Serialize};
use stela_types::eligibility::Eligibility;
use stela_types::ids::{Epoch, Incarnation, Offset, OpId, PartitionKey, TabletId, Version};
use stela_types::level::Level;
use stela_types::options::majority_of;
use stela_types::split::SplitPoint;
use stela_types::standby::UNCLEANS_PER_FAILOVER;
use stela_types::wire::{Member, View};

/// The maximum number of epochs in a partition's history.
pub const MAX_HISTORY_EPOCHS: usize = 64;

/// A partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Partition {
    /// Replicas, in placement order.
    pub replicas: Vec<Replica>,
    /// The current epoch.
    pub epoch: Epoch,
    /// The leader of that epoch.
    pub leader: TabletId,
    /// The leader's incarnation, to which the epoch belongs (R1).
    pub leader_incarnation: Incarnation,
    /// The in-sync set. Never empty.
    pub in_sync: Vec<Member>,
    /// The Raft index of the last change to this partition. Every decision about the partition names the version on
    /// which it was based. The version also changes when a replica outside the in-sync set registers or comes back
    /// online, so that a rejected proposal cannot take effect later (R7). Fields that are only for display, those that
    /// record a rejected shrink (R20b), and `confirmed_eligible` do not change it.
    pub version: Version,
    /// The last [`MAX_HISTORY_EPOCHS`] epochs and how each began.
    pub history: Vec<Leadership>,
    /// When a shrink was last rejected, in wall-clock milliseconds. A proposal that removes all other members although
    /// they are healthy is rejected once per 10 s (R20b).
    #[serde(default)]
    pub refused_shrink_at: u64,
    /// The epoch of the last rejected shrink. While this is the current epoch, the planner elects another replica. A
    /// successful change of the in-sync set resets it to 0.
    #[serde(default)]
    pub refused_shrink_epoch: Epoch,
    /// The last epoch that began with an unclean election (R15, R16), even if it is no longer in the history, or 0 if
    /// there was none.
    #[serde(default)]
    pub last_unclean: Epoch,
    /// The number of unclean elections (R35).
    #[serde(default)]
    pub uncleans: u64,
    /// The number of epochs in which a standby's leader could rewind or replace its log (X7). Tablets and clients treat
    /// them as unclean elections. Set from level 4 on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub resets: u64,
    /// The number of failovers between clusters in the partition's history. Each of them invalidates the tokens of
    /// readers, like an unclean election. Set from level 4 on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failovers: u64,
    /// The planned switch in progress (R12).
    #[serde(default)]
    pub switch: Option<Switch>,
    /// The open operations. They run one at a time in this order, except that recovery overtakes the others (R22b).
    #[serde(default)]
    pub queue: Vec<OpId>,
    /// Whether the table has ever had `sync=interval`. If so, a replica whose machine went down without a clean
    /// shutdown is not trusted (R14), regardless of the current option, because writes acknowledged under the old
    /// option may be lost.
    #[serde(default)]
    pub may_lose_tail: bool,
    /// Whether tablets may have replicas that are not listed here, because the metadata may predate the last replica
    /// move. No leader is elected until `stela cluster adopt` has added them. Set from level 2 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies_unknown: bool,
    /// The Raft index at which the nameservers were last recovered from a state that may lack unclean elections. Set
    /// from level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_again: Option<Version>,
    /// The replicas outside the in-sync set that may still lead (R46). Set from level 5 on.
    #[serde(default, skip_serializing_if = "Eligibility::is_empty")]
    pub eligibility: Eligibility,
    /// The eligible replicas that have proven, in this epoch and incarnation, that they have the entry at the commit
    /// limit (R48). Set from level 5 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confirmed_eligible: Vec<TabletId>,
    /// The split that has created this partition, if any, and then its own splits (S3). Set from level 5 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub split_points: Vec<SplitPoint>,
    /// The unclean elections and resets of its ancestors, which the tokens of their readers include. Set from level 5
    /// on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub inherited_uncleans: u64,
    /// The number of replicas that the planner has yet to reach (R22d). Set from level 6 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_replicas: Option<u32>,
}

/// A planned switch in progress (R12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Switch {
    /// The next leader, or `None` for any suitable replica.
    pub target: Option<TabletId>,
    /// The operation that tracks the switch.
    pub op: OpId,
}

/// A replica of a partition on a tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The tablet.
    pub tablet: TabletId,
    /// Whether the replica was replaced as leader while it was offline or held. It is shown as `leader`/`no` until it
    /// is in sync again.
    #[serde(default)]
    pub was_leader: bool,
    /// Whether the replica is held, either by an operator or by a restart while `auto_failover` was off (R21, R22). A
    /// held replica is neither elected nor added to the in-sync set.
    #[serde(default)]
    pub held: bool,
    /// The reason why the replica is untrusted, if it is an untrusted member of the in-sync set.
    #[serde(default)]
    pub doubt: Option<Doubt>,
    /// Whether the replica was added to its partition, and does not count towards a majority yet (R36c). Set from level
    /// 6 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
}

/// The reason why a member cannot prove that it has every write it acknowledged (R14). Later variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Doubt {
    /// The machine went down without a clean shutdown. Only writes that `sync=interval` had not synced may be lost.
    Tail,
    /// The replica rejoined its leader with fewer entries than it had acknowledged (R6).
    Lost,
    /// The replica is corrupt (R30).
    Damage,
    /// The disk was replaced, or restored from a stale snapshot.
    Disk,
}

impl Doubt {
    /// Returns a description for operators.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Tail => "its last writes may be lost",
            Self::Lost => "it lost acknowledged writes",
            Self::Damage => "its copy is damaged",
            Self::Disk => "it is on another disk, or on an older image of its disk",
        }
    }
}

/// The record of an epoch and how it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// The epoch.
    pub epoch: Epoch,
    /// The leader of the epoch.
    pub leader: TabletId,
    /// Whether the leader may lack acknowledged writes, because an operator forced the election (R16) or all members
    /// had lost their tails (R15).
    #[serde(default)]
    pub unclean: bool,
    /// The previous leader, if it had surrendered (R12).
    #[serde(default)]
    pub surrendered: Option<TabletId>,
    /// The leader's reported log end at the start of the epoch. For display only.
    #[serde(default)]
    pub start: Option<Offset>,
    /// Whether the cluster chose this leader for balancing, as opposed to an operator. Set from level 3 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spread: bool,
}

impl Partition {
    /// Returns the member of the in-sync set on the given tablet.
    #[must_use]
    pub fn member(&self, tablet: TabletId) -> Option<&Member> {
        self.in_sync.iter().find(|member| member.tablet == tablet)
    }

    /// Returns the replica on the given tablet.
    #[must_use]
    pub fn replica(&self, tablet: TabletId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.tablet == tablet)
    }

    /// Returns why the member on the given tablet is untrusted, or `None` if it is trusted or not a member. If no
    /// reason is recorded, the worst one is assumed.
    #[must_use]
    pub fn doubt(&self, tablet: TabletId) -> Option<Doubt> {
        if !self.member(tablet)?.untrusted {
            return None;
        }
        Some(self.replica(tablet).and_then(|replica| replica.doubt).unwrap_or(Doubt::Disk))
    }

    /// Replaces the in-sync set, and clears the doubts about members that leave it. From level 5 on, trusted members
    /// that leave stay eligible.
    pub(crate) fn set_in_sync(&mut self, in_sync: Vec<Member>, level: Level) {
        let former = std::mem::replace(&mut self.in_sync, in_sync);
        self.update_eligibility(&former, level);
        for replica in &mut self.replicas {
            let is_untrusted = self
                .in_sync
                .iter()
                .any(|member| member.tablet == replica.tablet && member.untrusted);
            if !is_untrusted {
                replica.doubt = None;
            }
        }
        self.count_new_replicas();
    }

    /// Returns the number of replicas of which `min_insync=majority` needs a majority.
    #[must_use]
    pub fn counted_replicas(&self) -> usize {
        self.replicas.iter().filter(|replica| !replica.is_new).count()
    }

    /// Returns the tablets of the trusted members of the in-sync set.
    pub fn trusted_members(&self) -> impl Iterator<Item = TabletId> + Clone {
        self.in_sync.iter().filter(|member| !member.untrusted).map(|member| member.tablet)
    }

    /// Lets each new replica count once it is in sync, and the in-sync set is a majority of the higher count. A higher
    /// majority therefore never stops writes (R36c).
    fn count_new_replicas(&mut self) {
        let members: Vec<TabletId> = self.trusted_members().collect();
        let mut counted = self.counted_replicas();
        for replica in self.replicas.iter_mut().filter(|replica| replica.is_new) {
            if members.contains(&replica.tablet) && members.len() >= majority_of(counted + 1) {
                replica.is_new = false;
                counted += 1;
            }
        }
    }

    /// Forgets the target once the partition has that many replicas, and no open operation could change their number.
    pub(crate) fn clear_reached_target(&mut self) {
        let is_reached = |target: &mut u32| *target as usize == self.replicas.len();
        if self.queue.is_empty() {
            self.target_replicas.take_if(is_reached);
        }
    }

    /// Returns whether the planner has yet to add replicas.
    pub(crate) fn is_growing(&self) -> bool {
        self.target_replicas.is_some_and(|target| target as usize > self.replicas.len())
    }

    /// Returns whether the replica on the given tablet is held (R22).
    #[must_use]
    pub fn is_held(&self, tablet: TabletId) -> bool {
        self.replica(tablet).is_some_and(|replica| replica.held)
    }

    /// Returns whether the current leader was elected by a failover, as opposed to a planned switch.
    #[must_use]
    pub fn failed_over(&self) -> bool {
        self.history.len() > 1
            && self.history.last().is_some_and(|leadership| leadership.surrendered.is_none())
    }

    /// Returns whether the previous leader handed over for a reason other than balancing, as it does for an operator.
    #[must_use]
    pub fn is_leader_chosen(&self) -> bool {
        self.history
            .last()
            .is_some_and(|leadership| leadership.surrendered.is_some() && !leadership.spread)
    }

    /// Returns the unclean election count that is sent to tablets and clients, which must never repeat (R35). After a
    /// recovery it starts at the recovery's Raft index. Each election takes a Raft entry, so the lost nameservers can
    /// only have sent lower counts.
    #[must_use]
    pub fn uncleans_known(&self) -> u64 {
        let own = self.began_again.map_or(0, |index| index.0)
            + self.inherited_uncleans
            + self.uncleans
            + self.resets;
        // Each cluster counts on its own, so a failover must exceed every count that another one has sent.
        own.saturating_add(self.failovers.saturating_mul(UNCLEANS_PER_FAILOVER))
    }

    /// Returns the child of a partition that has just started the epoch of its split (S3).
    pub(crate) fn child(&self, point: SplitPoint) -> Self {
        // No operator has chosen the child's leader, so the balancer may move it.
        let leadership = self.history.last().map(|current| Leadership { spread: true, ..*current });
        Self {
            replicas: self.replicas.clone(),
            epoch: self.epoch,
            leader: self.leader,
            leader_incarnation: self.leader_incarnation,
            in_sync: self.in_sync.clone(),
            version: self.version,
            history: leadership.into_iter().collect(),
            failovers: self.failovers,
            may_lose_tail: self.may_lose_tail,
            began_again: self.began_again,
            eligibility: self.eligibility.clone(),
            split_points: vec![point],
            target_replicas: self.target_replicas,
            inherited_uncleans: self.inherited_uncleans + self.uncleans + self.resets,
            ..Self::default()
        }
    }

    /// Returns the view of this partition without the zones of its replicas.
    pub(crate) fn view(&self, key: PartitionKey) -> View {
        let current = self.history.last();
        View {
            key,
            epoch: self.epoch,
            version: self.version,
            leader: self.leader,
            leader_incarnation: self.leader_incarnation,
            in_sync: self.in_sync.clone(),
            replicas: self.replicas.iter().map(|replica| replica.tablet).collect(),
            last_unclean: self.last_unclean,
            uncleans: self.uncleans_known(),
            surrendered: current.and_then(|leadership| leadership.surrendered),
            held: self
                .replicas
                .iter()
                .filter(|replica| replica.held)
                .map(|replica| replica.tablet)
                .collect(),
            zones: Vec::new(),
            eligibility: self.eligibility.clone(),
            split_points: self.split_points.clone(),
            new_replicas: (self.replicas.len() - self.counted_replicas()) as u32,
        }
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}
