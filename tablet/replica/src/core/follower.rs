//! The follower's role: it joins the leader of the highest epoch that it knows, and stores the entries that this leader
//! ships.
//!
//! Invariants: no message is sent in an epoch before its record is synced (R2), and no message of an epoch below the
//! highest known one is accepted (R3). Each connection is joined separately, with a nonce of its own. A joining cuts
//! the log at most once, never below what was acknowledged in its epoch or is known to be committed (R4). From then on
//! the whole log equals the leader's, so an acknowledgement is the end of the log, as far as it is stored as the table
//! asks. When a higher epoch becomes known, `Left` is sent on each connection on which a Hello was sent (R11).
//!
//! A damaged copy (R30) also stores the epoch and sends a Hello, so that it listens only to the leader of the highest
//! epoch that it knows (R2, R3). With its Hello it asks for a snapshot, and it acknowledges nothing. So does a copy
//! whose log differs from the leader's within its snapshot. The copy is given up only after the leader has answered
//! that it is in no in-sync set that may have been decided, and only while no later message of the epoch overrules
//! that.
//!
//! A copy that has committed entries which its leader lacks is set aside for that epoch: it is neither cut nor rebuilt,
//! and takes no part. One of the two has lost something, and a later epoch decides which: then it joins again, or leads.
//!
//! A joining moves to another connection when `Lead` arrives there, or when its own connection is closed. A leader that
//! has reconnected sends `Lead` first, and repeats it to a follower that does not acknowledge.

use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};

use super::base::{At, Base};
use crate::message::{Conn, Output, ToFollower, ToLeader};
use crate::mutations::Mutations;

/// The state of a joining.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The epoch is being stored.
    Storing,
    /// Hello was sent.
    Asked,
    /// The leader has answered that the log cannot be continued: a snapshot is needed.
    Fetching,
    /// The logs are equal. The offset is the last one that was acknowledged.
    Joined(Option<Offset>),
}

#[derive(Clone, Copy, Debug)]
struct Joining {
    conn: Conn,
    nonce: u64,
    stage: Stage,
}

impl Joining {
    /// Whether an answer with that nonce belongs to it, and is the first one (R4).
    fn asked(&self, nonce: u64) -> bool {
        (self.nonce, self.stage) == (nonce, Stage::Asked)
    }
}

/// A follower in the stored epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct Follower {
    /// The leader, known from its own messages.
    leader: Option<(TabletId, Incarnation)>,
    joining: Option<Joining>,
    /// The connections on which a Hello was sent in this epoch: the leader relies on these.
    greeted: Vec<Conn>,
    /// The highest entry that it acknowledged in this epoch.
    acked: Offset,
    /// The leader's log differs from this one within the snapshot, which cannot be cut.
    overtaken: bool,
}

/// The sender of a message, and its connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) conn: Conn,
    pub(super) peer: TabletId,
    pub(super) incarnation: Incarnation,
}

impl Follower {
    /// The leader in the stored epoch, if it has sent a message.
    pub(super) fn leader(&self) -> Option<(TabletId, Incarnation)> {
        self.leader
    }

    /// Whether its log has been a part of its leader's since it joined.
    pub(super) fn has_joined(&self) -> bool {
        self.acked > Offset(0)
    }

    /// Whether it waits for a snapshot.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.joining.is_some_and(|j| j.stage == Stage::Fetching)
    }

    /// A higher epoch is known, so this one is over. Its leader is told before it gets another permit (R11).
    pub(super) fn leave(
        &mut self,
        epoch: Epoch,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        self.note_grants(base, at);
        out.extend(
            self.greeted.drain(..).map(|conn| Output::SendLeader(conn, ToLeader::Left { epoch })),
        );
        self.joining = None;
    }

    /// A connection is closed, and the permits that its other end can still have are recorded. A joining there moves to
    /// another connection on which a Hello was sent: the leader relies on that, and may have nothing more to send.
    pub(super) fn disconnected(
        &mut self,
        conn: Conn,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        if self.greeted.contains(&conn) {
            self.note_grants(base, at);
            self.greeted.retain(|c| *c != conn);
        }
        if self.joining.is_some_and(|j| j.conn == conn) {
            self.joining = None;
            if let Some(other) = self.greeted.last() {
                self.join(*other, base, out);
            }
        }
    }

    /// Records the last grant to the leader: it covers this partition on connections on which a Hello was sent.
    fn note_grants(&self, base: &mut Base, at: At<'_>) {
        if let Some((peer, _)) = self.leader.filter(|_| !self.greeted.is_empty()) {
            base.given.left(peer, at.env.grants.last(peer));
        }
    }

    /// Writes are on disk: sends the messages that waited for that.
    pub(super) fn synced<V: Mutations>(&mut self, base: &mut Base, out: &mut Vec<Output>) {
        match self.joining {
            Some(Joining { stage: Stage::Storing, conn, .. }) if base.log.settled() => {
                self.greet(conn, base, out)
            }
            Some(Joining { stage: Stage::Joined(_), .. }) => self.acknowledge::<V>(base, out),
            _ => {}
        }
    }

    /// "I lead in this epoch", which is not below any known one: joins on that connection.
    pub(super) fn lead<V: Mutations>(
        &mut self,
        sender: Sender,
        epoch: Epoch,
        base: &mut Base,
        at: At<'_>,
        out: &mut Vec<Output>,
    ) {
        base.reconsider(epoch, out);
        if base.contradicted.is_some() {
            return;
        }
        let leader = (sender.peer, sender.incarnation);
        if epoch > base.log.epoch() {
            self.leave(epoch, base, at, out);
            base.store_epoch(epoch, false, out);
            *self = Self { leader: Some(leader), ..Self::default() };
        } else if !V::RESUME_EPOCH && self.leader.is_some_and(|known| known != leader) {
            // An epoch has one leader, and one run of it (R1).
            return;
        }
        self.leader = Some(leader);
        self.join(sender.conn, base, out);
    }

    /// Joins on that connection from the start.
    fn join(&mut self, conn: Conn, base: &mut Base, out: &mut Vec<Output>) {
        if base.log.settled() {
            self.greet(conn, base, out);
        } else {
            self.joining = Some(Joining { conn, nonce: 0, stage: Stage::Storing });
        }
    }

    fn greet(&mut self, conn: Conn, base: &mut Base, out: &mut Vec<Output>) {
        let nonce = base.nonce();
        self.joining = Some(Joining { conn, nonce, stage: Stage::Asked });
        if !self.greeted.contains(&conn) {
            self.greeted.push(conn);
        }
        let (epoch, history, last) = (base.log.epoch(), base.log.epochs().clone(), base.log.last());
        let rebuild = base.damaged || self.overtaken;
        out.push(Output::SendLeader(
            conn,
            ToLeader::Hello { epoch, nonce, history, last, rebuild },
        ));
    }

    /// Handles a message of the stored epoch, or of any epoch with the planted mistake B3.
    pub(super) fn on_message<V: Mutations>(
        &mut self,
        sender: Sender,
        message: ToFollower,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) {
        if base.contradicted.is_some() {
            return;
        }
        if let ToFollower::Records { entries, commit, .. } = &message
            && V::NO_EPOCH_CHECK
        {
            return self.append_unchecked::<V>(entries, *commit, base, out);
        }
        if self.leader != Some((sender.peer, sender.incarnation)) {
            return;
        }
        let Some(joining) = self.joining else {
            // The connection that was joined is closed, and this one is not: ask the leader here.
            return self.join(sender.conn, base, out);
        };
        if joining.conn != sender.conn {
            return;
        }
        match message {
            ToFollower::CommonPoint { nonce, offset, unclean, .. } => {
                let asked = joining.asked(nonce) && !base.damaged && !self.overtaken;
                if asked || (V::REPEAT_TRUNCATE && joining.stage != Stage::Storing) {
                    self.cut::<V>(joining, offset, unclean, base, out);
                }
            }
            ToFollower::NeedSnapshot { nonce, common, offset, unclean, .. } => {
                if joining.asked(nonce) && !self.contradicted_by(common, unclean, base, out) {
                    self.joining = Some(Joining { stage: Stage::Fetching, ..joining });
                    let Sender { peer, incarnation, .. } = sender;
                    out.push(Output::FetchSnapshot { peer, incarnation, common, offset });
                }
            }
            // Between Hello and its answer, records of the previous joining may arrive.
            ToFollower::Records { prev, entries, commit, .. } => {
                if matches!(joining.stage, Stage::Joined(_)) {
                    self.append::<V>(joining.conn, prev, &entries, commit, base, out);
                }
            }
            ToFollower::Commit { commit, .. } => {
                if matches!(joining.stage, Stage::Joined(_)) {
                    base.committed(commit, out);
                }
            }
            ToFollower::Lead { .. } => {}
        }
    }

    /// The logs are equal up to `to`: cuts the entries behind (R4).
    fn cut<V: Mutations>(
        &mut self,
        joining: Joining,
        to: Offset,
        unclean: bool,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) {
        let last = base.log.last();
        // No correct leader names a point behind the end of the log that it was told.
        if to > last {
            return;
        }
        if to < last {
            if !V::REPEAT_TRUNCATE && self.contradicted_by(to, unclean, base, out) {
                return;
            }
            if to < base.snapshot {
                // It asks for a snapshot, and gives up its copy when the leader has made sure that nobody relies on it.
                self.overtaken = true;
                return self.greet(joining.conn, base, out);
            }
            let write = base.log.truncate(to);
            out.push(Output::Truncate { write, to });
            // Only an unclean epoch takes back committed entries (R16).
            base.commit = base.commit.min(to);
        }
        self.joining = Some(Joining { stage: Stage::Joined(None), ..joining });
        self.acknowledge::<V>(base, out);
    }

    /// Whether an entry behind `to`, up to which the logs are equal, is acknowledged or committed (R4). Then one of the
    /// two has lost something, and this copy is neither cut nor rebuilt.
    fn contradicted_by(
        &mut self,
        to: Offset,
        unclean: bool,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) -> bool {
        let floor = if unclean { self.acked } else { self.acked.max(base.commit) };
        if to >= floor {
            return false;
        }
        self.joining = None;
        let epoch = base.log.epoch();
        base.contradict(
            format!(
                "the leader of epoch {epoch} has this copy's entries up to {to} only, but those up to {floor} are \
                 committed or acknowledged"
            ),
            out,
        );
        true
    }

    /// Appends records that continue this log (R5).
    fn append<V: Mutations>(
        &mut self,
        conn: Conn,
        prev: (Offset, Epoch),
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) {
        let Some(present) = present(base, prev, entries) else {
            // There is a gap, or the leader's log is not the one that was joined: ask the leader again, which ships
            // from there.
            return self.greet(conn, base, out);
        };
        self.append_from::<V>(present, entries, commit, base, out);
    }

    fn append_from<V: Mutations>(
        &mut self,
        from: usize,
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) {
        if from < entries.len() {
            let write = base.log.append_all(entries[from..].iter().map(|(_, epoch)| *epoch));
            out.push(Output::Append { write, from, to: entries.len() });
        }
        self.acknowledge::<V>(base, out);
        base.committed(commit, out);
    }

    /// Appends records whose offsets continue this log, without further checks (planted mistake B3).
    fn append_unchecked<V: Mutations>(
        &mut self,
        entries: &[(Offset, Epoch)],
        commit: Offset,
        base: &mut Base,
        out: &mut Vec<Output>,
    ) {
        let next = base.log.last().next();
        if let Some(from) = entries.iter().position(|(offset, _)| *offset == next) {
            self.append_from::<V>(from, entries, commit, base, out);
        }
    }

    /// Acknowledges the end of the log, if it has changed and everything before it is stored.
    fn acknowledge<V: Mutations>(&mut self, base: &Base, out: &mut Vec<Output>) {
        let Some(Joining { conn, nonce, stage: Stage::Joined(said) }) = &mut self.joining else {
            return;
        };
        let offset = base.log.stable::<V>(base.me.options.sync);
        if *said == Some(offset) || !(base.log.settled() || V::ACK_BEFORE_SYNC) {
            return;
        }
        *said = Some(offset);
        self.acked = self.acked.max(offset);
        let ack = ToLeader::Ack { epoch: base.log.epoch(), nonce: *nonce, offset };
        out.push(Output::SendLeader(*conn, ack));
    }
}

/// The number of records that are already in this log; `None` if they do not continue it.
fn present(base: &Base, prev: (Offset, Epoch), entries: &[(Offset, Epoch)]) -> Option<usize> {
    let (epochs, last) = (base.log.epochs(), base.log.last());
    if prev.0 > last || epochs.epoch_at(prev.0) != prev.1 {
        return None;
    }
    let mut before = prev;
    let mut present = 0;
    for (offset, epoch) in entries {
        if *offset != before.0.next() || *epoch < before.1 || *epoch > base.log.epoch() {
            return None;
        }
        if *offset <= last {
            if epochs.epoch_at(*offset) != *epoch {
                return None;
            }
            present += 1;
        }
        before = (*offset, *epoch);
    }
    Some(present)
}
