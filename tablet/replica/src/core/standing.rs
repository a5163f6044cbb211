//! Judges how well each follower keeps up with one partition (R7b).
//!
//! [`Lags`] decides for all partitions together whether a follower is late or slow. This module feeds it, and adds what
//! only the partition knows: whether the follower has failed. A follower fails if it is untrusted, if its connection
//! closes, or if it has owed an entry or a permit for `replica_lag`. Time during which this process was stalled does not
//! count toward that timeout.

use std::time::Duration;

use stela_types::clock::Millis;
use stela_types::ids::Epoch;
use stela_types::wire::Member;

use super::base::{CommonState, StepContext};
use super::leader::Leader;
use crate::invariant::invariant;
use crate::lag::{Lags, Server};
use crate::message::{JOIN_ROUND_TRIPS, Standing};
use crate::mutations::Mutations;
use crate::progress::FollowerProgress;

impl Leader {
    /// Reports to `lags` how far each replica has come, and how far the others have.
    pub(super) fn report_progress<V: Mutations>(
        &self,
        base: &CommonState,
        lags: &mut Lags,
        now: Millis,
    ) {
        let key = base.me.key;
        let own_offset = base.log.durable_offset::<V>(base.me.options.sync);
        let Some(furthest) = self.followers.iter().filter_map(FollowerProgress::acked).max() else {
            return;
        };
        lags.record_progress(Server::Leader, key, (own_offset, furthest), now);

        // Removing a follower would not help a write that also waits for the leader, or for all other followers.
        for follower in &self.followers {
            let Some(acked) = follower.acked().filter(|_| self.is_timed(follower, lags)) else {
                continue;
            };
            let others = self.followers.iter().filter(|other| other.tablet != follower.tablet);
            let furthest_other = others.filter_map(FollowerProgress::acked).max();
            let available = furthest_other.map_or(own_offset, |other| other.min(own_offset));
            lags.record_progress(Server::Follower(follower.tablet), key, (acked, available), now);
        }
    }

    /// Returns whether the follower's entries are timed. A replica that is catching up lags without being slow, so one
    /// outside the set is timed only if its lag keeps it out. It may otherwise never catch up, nor be found slow.
    pub(super) fn is_timed(&self, follower: &FollowerProgress, lags: &Lags) -> bool {
        let is_member = self.commit_set.member(follower.tablet).is_some();
        let is_kept_out =
            follower.was_late || (follower.removed_at.is_some() && lags.is_slow(follower.tablet));
        follower.acked().is_some() && (is_member || is_kept_out)
    }

    /// Returns the standing of a member of the in-sync set. A closed connection counts after `reconnect_grace`.
    pub(super) fn standing(
        &self,
        member: &Member,
        reconnect_grace: Duration,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Standing {
        let Some(follower) = self.follower(member.tablet) else {
            invariant!(member.tablet == base.me.tablet, "a member is not tracked");
            return Standing::Prompt;
        };

        let is_disconnected =
            follower.disconnected_at.is_some_and(|since| ctx.now.since(since) >= reconnect_grace);
        let has_failed = member.untrusted
            || follower.untrusted
            || is_disconnected
            || self.has_timed_out(follower, base, ctx);
        if has_failed { Standing::Failed } else { ctx.env.lags.standing(member.tablet) }
    }

    /// Returns whether a follower has owed an entry or a permit for `replica_lag`. Either blocks requests until the
    /// follower is removed.
    pub(super) fn has_timed_out(
        &self,
        follower: &FollowerProgress,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        let owes_entry_since = follower.behind_since().map(|since| {
            let allowance = self.join_allowance(follower, since, base, ctx);
            since.max(self.running_since).plus(allowance)
        });
        let owes_permit_since = follower.connection.map(|connection| {
            let last_permit = ctx.env.permits.requested_at(connection.conn).unwrap_or_default();
            last_permit.max(connection.since).max(self.running_since)
        });

        let owes_since = owes_entry_since.into_iter().chain(owes_permit_since).min();
        owes_since.is_some_and(|since| ctx.now.since(since) >= base.me.timing.replica_lag)
    }

    /// Returns the time that a follower which has been behind since `since` needs to connect from a distance, and to
    /// create the replicas of a new table. That time is not lag.
    fn join_allowance(
        &self,
        follower: &FollowerProgress,
        since: Millis,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> Duration {
        let mut allowance = Duration::ZERO;
        if base.log.epoch() == Epoch(1) && !self.serving {
            allowance += base.me.creation_time;
        }
        if follower.connection.is_none_or(|connection| since <= connection.since) {
            allowance += JOIN_ROUND_TRIPS * ctx.env.lags.round_trip(follower.tablet);
        }
        allowance
    }

    /// Returns whether a follower's permits keep arriving. Those of a distant follower may have expired in transit.
    pub(super) fn is_responsive(
        follower: &FollowerProgress,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        let Some(connection) = follower.connection else { return false };
        let timing = &base.me.timing;
        let expected_age = ctx.env.lags.round_trip(follower.tablet) + 2 * timing.permit_interval();

        // A follower whose permits are nearly old enough for its removal would join and leave in turns.
        let max_age = expected_age.min(timing.replica_lag / 2).max(timing.read_lease);
        ctx.env.permits.holds(connection.conn, ctx.now, max_age)
    }

    /// Returns whether a trusted member has recently reported progress on a large message.
    pub(super) fn is_receiving(
        &self,
        member: &Member,
        base: &CommonState,
        ctx: StepContext<'_>,
    ) -> bool {
        let Some(follower) = self.follower(member.tablet) else { return false };
        if follower.untrusted || member.untrusted {
            return false;
        }

        let Some(connection) = &follower.connection else { return false };
        let Some(reported_at) = ctx.env.permits.receiving(connection.conn) else { return false };
        ctx.now.since(reported_at) < base.me.timing.replica_lag
    }
}
