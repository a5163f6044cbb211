//! Client request handling at a tablet. Writes are accepted in batches, and a leader read checks its permits after
//! reading (R11).

use stela_replica::message::Refusal;
use stela_shard::core::Core as _;
use stela_shard::replica::{ReadPosition, RequestId};
use stela_shard::writes::{self, WriteStatus};
use stela_types::schema::{Ack, Read};

use super::client::{ClientOp, Outcome, Request, Route};
use super::clock::{MS, SimTime};
use super::context::{Event, TabletAction};
use super::disk::{Change, WriteId};
use super::oracle::ZonedWrite;
use super::point::Point;
use super::replica::{SimReplica, Waiter};
use super::shell::ShardContext;
use super::split::parent_of;
use super::tablet::ReadStart;

/// The maximum time that a read waits for a permit, in milliseconds.
const PERMIT_WAIT_TIMEOUT_MS: u64 = 1000;

impl ShardContext<'_> {
    /// Handles a client's request.
    pub fn handle_request(&mut self, request: Request) {
        match request.op {
            ClientOp::Put(..) => {
                self.process.inbox.push(request);
                if !std::mem::replace(&mut self.process.accept_scheduled, true) {
                    self.schedule_soon(TabletAction::AcceptWrites);
                }
            }
            ClientOp::Get => {
                let deadline = self.context.now + PERMIT_WAIT_TIMEOUT_MS * MS;
                let floor = self.context.oracle.min_read_offset(request.key);
                self.serve_leader_read(request, deadline, ReadStart { at: self.now, floor });
            }
            ClientOp::FollowerRead(seen) => self.serve_follower_read(request, seen),
        }
    }

    /// Serves a follower read if this replica has reached the position that the client has already seen (R35).
    fn serve_follower_read(&mut self, request: Request, seen: ReadPosition) {
        if let Some(outcome) = self.reject_misrouted_read(request) {
            return self.reply_to_client(request, outcome);
        }

        let key = request.key;
        let hint = self.process.leader_hint(key);
        let replica = self.process.shard.partitions.get(&key);
        let tablet = self.process.tablet;
        let is_child = parent_of(key, self.context.profile.partitions).is_some();

        let complete = replica.filter(|replica| !is_child || !replica.may_lack_inherited_rows());
        let readable = complete.filter(|replica| {
            replica.health.quarantine().is_none()
                && !replica.health.is_suspended()
                && !replica.awaits_initial_data(tablet)
        });
        let Some(replica) = readable else {
            return self.reply_to_client(request, Outcome::Rejected(hint));
        };

        let visible = replica.visible_position();
        if visible < seen {
            // A leader has all surviving entries, so it may answer anyway. The client may have seen an `ack=leader`
            // write that has since been lost (R34).
            let env = self.process.shard.env();
            let is_current_leader = replica.core.leads()
                && replica.has_applied_inherited_entries()
                && replica.unapplied_entries() == 0;
            if !(is_current_leader && replica.core.may_read(self.now, self.now, &env).is_ok()) {
                return self.reply_to_client(request, Outcome::Rejected(hint));
            }
        }

        let process = (self.node, self.process.incarnation);
        self.context.oracle.check_follower_read(key, process, visible, seen);
        self.context.check_read_keys(
            request,
            replica.core.epoch(),
            replica.applied,
            self.disk.written(key),
        );
        self.context.coverage.follower_reads += 1;
        self.reply_to_client(request, Outcome::Done(visible));
    }

    pub(super) fn accept_queued_writes(&mut self) {
        self.process.accept_scheduled = false;
        for request in std::mem::take(&mut self.process.inbox) {
            if let ClientOp::Put(id, level) = request.op
                && let Some(outcome) = self.accept_write(request, id, level)
            {
                self.reply_to_client(request, outcome);
            }
        }
    }

    /// Accepts a write. Returns its outcome, or `None` if the write has to wait for replication.
    fn accept_write(
        &mut self,
        request: Request,
        id: WriteId,
        requested_ack: Option<Ack>,
    ) -> Option<Outcome> {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let Some(replica) = self.process.shard.partitions.get(&key) else {
            return Some(Outcome::Rejected(None));
        };
        if replica.health.is_suspended() {
            return Some(Outcome::Rejected(None));
        }
        if !replica.core.leads() {
            return Some(Outcome::Rejected(hint));
        }

        let table_ack = replica.options.ack;
        let min_zones = replica.options.min_insync_zones;
        let waiter = Waiter {
            request: Some(request),
            id,
            level: replica.core.ack_level(requested_ack),
            table_ack,
        };
        let request_id = RequestId { session: id.session, seq: id.seq };
        let dedup_status = replica.dedup.lookup(id.session, id.seq, true);
        if let Some(outcome) = self.prepare_write(request, dedup_status) {
            return Some(outcome);
        }

        let change = match request.route {
            Route::Key(row) => Change::Row(row),
            Route::Direct | Route::Scan(_) => Change::Keyless,
        };
        match writes::enqueue(self, key, (request_id, dedup_status), (id, change), waiter) {
            WriteStatus::Waits => None,
            WriteStatus::Done(offset, waiter) => {
                // The request is a retry of a completed write. The same guarantees apply to its reply.
                let replica = self.process.shard.partitions.get(&key)?;
                let epoch = replica.core.epoch();
                let process = (self.node, self.process.incarnation);

                let position = ReadPosition { unclean_elections: replica.uncleans, offset };
                if waiter.level == Ack::All {
                    self.context.oracle.check_write_committed(key, epoch, process, offset, id);
                    self.context.splits.record_acknowledgement(request);
                }
                if min_zones > 1 {
                    self.context.zoned_writes.push(ZonedWrite { key, offset, id, min_zones });
                }
                Some(Outcome::Done(position))
            }
            WriteStatus::Unknown(_) => Some(Outcome::Unknown),
            WriteStatus::Refused(Refusal::NotEnoughInSync, _) if min_zones > 1 => {
                let view = self.process.shard.partitions.get(&key)?.core.view()?;
                let zones = view.zone_count(view.in_sync.iter().map(|member| member.tablet));
                self.context.coverage.zone_rejections +=
                    u64::from((zones as u64) < u64::from(min_zones));
                Some(Outcome::Rejected(None))
            }
            WriteStatus::Busy(_) | WriteStatus::Refused(..) => Some(Outcome::Rejected(None)),
        }
    }

    /// Serves a leader read, checking the permits after reading (R11). A read that cannot be served yet is parked until
    /// `deadline`.
    pub(super) fn serve_leader_read(
        &mut self,
        request: Request,
        deadline: SimTime,
        start: ReadStart,
    ) {
        if let Some(outcome) = self.reject_misrouted_read(request) {
            return self.reply_to_client(request, outcome);
        }

        let key = request.key;
        let hint = self.process.leader_hint(key);
        let shard = &self.process.shard;
        let is_active = |replica: &&SimReplica| {
            replica.health.quarantine().is_none() && !replica.health.is_suspended()
        };
        let replica = shard.partitions.get(&key).filter(is_active);
        let Some(replica) = replica.filter(|replica| replica.core.leads()) else {
            return self.reply_to_client(request, Outcome::Rejected(hint));
        };

        let env = shard.env();
        let mut permitted = replica.core.may_read(start.at, self.now, &env);
        if permitted.is_ok() && !replica.has_applied_inherited_entries() {
            permitted = Err(Refusal::NotServing);
        }

        match permitted {
            Ok(()) => {
                let node = self.node;
                let applied = replica.applied;
                let epoch = replica.core.epoch();
                let visible = replica.visible_position();

                // A confirmed read takes effect at its arrival, and one with unexpired permits takes effect now.
                let is_confirmed = replica.options.read == Read::Confirm
                    || replica.core.may_read(self.now, self.now, &env).is_err();
                let floor_at_start = is_confirmed.then_some(start.floor);
                self.context.oracle.check_leader_read(node, (key, epoch), applied, floor_at_start);
                self.context.check_read_keys(request, epoch, applied, self.disk.written(key));

                self.context.coverage.reads += 1;
                self.context.reached(Point::Served, node);
                self.reply_to_client(request, Outcome::Done(visible));
            }
            Err(Refusal::LeaseExpired | Refusal::NotServing) if self.context.now < deadline => {
                self.process.parked.push((request, deadline, start));
                if !std::mem::replace(&mut self.process.read_retry_scheduled, true) {
                    let delay = self.context.random.between(MS, 20 * MS);
                    self.context.schedule_after(
                        delay,
                        Event::Tablet(self.node, self.generation, TabletAction::RetryParkedReads),
                    );
                }
            }
            Err(_) => self.reply_to_client(request, Outcome::Rejected(hint)),
        }
    }

    pub(super) fn retry_parked_reads(&mut self) {
        self.process.read_retry_scheduled = false;
        for (request, deadline, start) in std::mem::take(&mut self.process.parked) {
            self.serve_leader_read(request, deadline, start);
        }
    }
}
