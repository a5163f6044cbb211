//! The commit set (R6): the replicas that must acknowledge a write.
//!
//! Invariants: the commit set contains every member of every in-sync set that the meta group may have decided by now:
//! the last known set, and the proposed set whose outcome is unknown. Every electable replica therefore has every
//! acknowledged write. A member is one incarnation of a tablet (R8).

use stela_types::ids::TabletId;
use stela_types::wire::Member;

use crate::invariant::invariant;
use crate::mutations::Mutations;

/// A proposed in-sync set whose outcome is unknown (R7).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProposedSet {
    /// A replica is added.
    Addition(Vec<Member>),
    /// A replica is removed, or marked as untrusted because it lost entries that it had acknowledged.
    Removal(Vec<Member>),
    /// The members stay the same, and only the eligibility of other replicas changes.
    Unchanged(Vec<Member>),
}

impl ProposedSet {
    /// The proposed set.
    pub(crate) fn in_sync(&self) -> &[Member] {
        match self {
            Self::Addition(set) | Self::Removal(set) | Self::Unchanged(set) => set,
        }
    }
}

/// The commit set of a leader, without the leader itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommitSet {
    others: Vec<Member>,
}

impl CommitSet {
    /// Builds the commit set of the leader `me` from the last decided in-sync set and the pending proposal.
    pub(crate) fn new<V: Mutations>(
        me: TabletId,
        decided: &[Member],
        proposed: Option<&ProposedSet>,
    ) -> Self {
        let sets: [&[Member]; 2] = match proposed {
            None => [decided, &[]],
            Some(ProposedSet::Removal(set)) if V::ack_before_removal() => [set, &[]],
            Some(ProposedSet::Addition(_)) if V::forget_candidate() => [decided, &[]],
            Some(proposal) => [decided, proposal.in_sync()],
        };

        // If both sets name a tablet, the member of the decided set counts.
        let mut others: Vec<Member> = Vec::with_capacity(decided.len() + 1);
        for member in sets.into_iter().flatten().filter(|member| member.tablet != me) {
            if others.iter().all(|other| other.tablet != member.tablet) {
                others.push(*member);
            }
        }
        invariant!(others.iter().all(|member| member.tablet != me), "the leader waits for itself");
        Self { others }
    }

    /// The members except the leader.
    pub(crate) fn others(&self) -> &[Member] {
        &self.others
    }

    /// Returns the member on `tablet`, if any.
    pub(crate) fn member(&self, tablet: TabletId) -> Option<&Member> {
        self.others.iter().find(|member| member.tablet == tablet)
    }

    /// Whether the leader is the only member.
    pub(crate) fn is_alone(&self) -> bool {
        self.others.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::Incarnation;

    use super::*;
    use crate::mutations::NoMutations;

    struct B1;
    impl Mutations for B1 {
        fn ack_before_removal() -> bool {
            true
        }
    }
    struct B5a;
    impl Mutations for B5a {
        fn forget_candidate() -> bool {
            true
        }
    }

    fn members(tablets: &[u32]) -> Vec<Member> {
        let member = |t: &u32| Member {
            tablet: TabletId(*t),
            incarnation: Incarnation(9),
            untrusted: false,
        };
        tablets.iter().map(member).collect()
    }

    fn others<V: Mutations>(decided: &[u32], proposed: Option<ProposedSet>) -> Vec<u32> {
        let set = CommitSet::new::<V>(TabletId(1), &members(decided), proposed.as_ref());
        assert_eq!(set.is_alone(), set.others().is_empty());
        set.others().iter().map(|m| m.tablet.0).collect()
    }

    #[test]
    fn includes_decided_and_proposed_members() {
        assert_eq!(others::<NoMutations>(&[1, 2], None), [2]);
        assert_eq!(
            others::<NoMutations>(&[1, 2, 3], Some(ProposedSet::Removal(members(&[1, 3])))),
            [2, 3]
        );
        assert_eq!(
            others::<NoMutations>(&[1, 2], Some(ProposedSet::Addition(members(&[1, 2, 3])))),
            [2, 3]
        );
        assert_eq!(others::<NoMutations>(&[1], None), [] as [u32; 0]);
    }

    #[test]
    fn mutations_omit_members() {
        assert_eq!(others::<B1>(&[1, 2, 3], Some(ProposedSet::Removal(members(&[1, 3])))), [3]);
        assert_eq!(others::<B5a>(&[1, 2], Some(ProposedSet::Addition(members(&[1, 2, 3])))), [2]);
    }
}
