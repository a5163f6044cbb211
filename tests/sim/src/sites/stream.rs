//! The messages between clusters, and the partition leaders that send and handle them.

use stela_standby::generation::Generation;
use stela_standby::history::History;
use stela_standby::leader::{Action, FetchRequest, Offer};
use stela_standby::role::Mode;
use stela_standby::watermark::Watermark;
use stela_types::ids::Offset;

use super::mistake::Mistake;
use super::partition::{Entry, history_of};
use super::report::Event;
use super::world::World;

const MAX_ENTRIES_PER_REPLY: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct Message {
    from: usize,
    to: usize,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Generation(Generation),
    Fetch { partition: usize, request: FetchRequest },
    Reply { partition: usize, reply: Reply },
    Sealed { partition: usize, generation: Generation },
}

#[derive(Clone, Debug)]
struct Reply {
    history: History,
    watermark: Option<Watermark>,
    /// The number of entries that precede `entries`, or `None` if they form a snapshot.
    after: Option<usize>,
    entries: Vec<Entry>,
}

impl World {
    pub(super) fn announce_generation(&mut self, from: usize) {
        let body = Body::Generation(self.clusters[from].role.generation());
        let others = (0..self.clusters.len()).filter(|to| *to != from);
        self.in_flight.extend(others.map(|to| Message { from, to, body: body.clone() }));
    }

    /// Appends a marker on the primary. On a standby, fetches entries and reports a seal.
    pub(super) fn act_as_leader(&mut self, from: usize, partition: usize) {
        let reports_early = self.makes(Mistake::ReportUncommittedSeal);
        let leader = &mut self.clusters[from].partitions[partition].leader;
        let history = leader.history();
        leader.log.extend(leader.view.marker_to_append(history.last_marker()).map(Entry::Marker));
        if leader.view.role.mode() != Mode::Standby {
            return;
        }
        let to = leader.view.role.generation().primary.0 as usize;
        let seal = if reports_early { history.seal() } else { leader.committed_history().seal() };
        if let Some(generation) = seal {
            self.in_flight.push(Message { from, to, body: Body::Sealed { partition, generation } });
        }
        let request = FetchRequest { history, rewind_limit: Offset(leader.trimmed as u64) };
        self.in_flight.push(Message { from, to, body: Body::Fetch { partition, request } });
    }

    /// Picks any message in flight, and delivers, duplicates or loses it.
    pub(super) fn deliver_unreliably(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let message = self.in_flight.swap_remove(self.random.index(self.in_flight.len()));
        if self.random.chance(100) {
            self.in_flight.push(message.clone());
        }
        if !self.cuts.contains(&(message.from, message.to)) && !self.random.chance(50) {
            self.deliver(message);
        }
    }

    pub(super) fn deliver(&mut self, Message { from, to, body }: Message) {
        match body {
            Body::Generation(generation) => self.clusters[to].role.observe(generation),
            Body::Sealed { partition, generation } => {
                self.clusters[to].seals.insert((from, partition), generation);
            }
            Body::Fetch { partition, request } => {
                if let Some(reply) = self.answer(to, partition, &request) {
                    let body = Body::Reply { partition, reply };
                    self.in_flight.push(Message { from: to, to: from, body });
                }
            }
            Body::Reply { partition, reply } => self.accept(to, partition, reply),
        }
    }

    fn answer(
        &mut self,
        cluster: usize,
        partition: usize,
        request: &FetchRequest,
    ) -> Option<Reply> {
        let state = &self.clusters[cluster].partitions[partition];
        let deposed = state.deposed.as_ref().filter(|_| self.random.chance(200));
        let (leader, is_deposed) = (deposed.unwrap_or(&state.leader), deposed.is_some());
        let end =
            if self.makes(Mistake::SendUncommitted) { leader.log.len() } else { leader.committed };
        let history = history_of(&leader.log[..end]);
        let (after, entries) =
            match leader.view.offer(&history, Offset(leader.trimmed as u64), request)? {
                Offer::EntriesAfter(common) => {
                    let after = common.0 as usize;
                    (Some(after), &leader.log[after..end.min(after + MAX_ENTRIES_PER_REPLY)])
                }
                Offer::SnapshotReaching(common) => {
                    (None, &leader.log[..leader.trimmed.max(common.0 as usize)])
                }
            };
        let mut watermark = Watermark::new(&history, self.time_ms);
        if self.makes(Mistake::WatermarkAfterSeal) {
            let (time_ms, offset) = (self.time_ms, history.last());
            watermark = history.last_marker().map(|marker| Watermark {
                marker,
                time_ms,
                offset,
                filled_version: 0,
            });
        }
        // A deposed leader has no permits.
        let watermark =
            watermark.filter(|_| !is_deposed || self.makes(Mistake::WatermarkWithoutPermit));
        let reply = Reply { history, watermark, after, entries: entries.to_vec() };
        if is_deposed {
            self.record(
                Event::ReplyFromDeposedLeader,
                cluster,
                format_args!("partition {partition}"),
            );
        }
        Some(reply)
    }

    fn accept(&mut self, cluster: usize, partition: usize, reply: Reply) {
        let saves = !self.makes(Mistake::RewindWithoutSaving);
        let appends_by_offset = self.makes(Mistake::AppendByOffset);
        let state = &mut self.clusters[cluster].partitions[partition];
        if let Some(watermark) = reply.watermark {
            state.completeness.receive(watermark, &state.leader.committed_history());
        }
        let (view, log) = (state.leader.view, state.leader.history());
        let action = match reply.after {
            Some(_) if appends_by_offset && view.role.mode() == Mode::Standby => Action::Append,
            Some(_) => view.on_entries(&log, Offset(state.leader.trimmed as u64), &reply.history),
            None => view.on_snapshot(&log, Offset(reply.entries.len() as u64), &reply.history),
        };
        let (event, common) = match action {
            Action::Ignore => return,
            Action::Append => {
                let known = reply.after.and_then(|after| state.leader.log.len().checked_sub(after));
                let new = known.and_then(|known| reply.entries.get(known..));
                state.leader.log.extend(new.unwrap_or_default());
                return;
            }
            Action::Rewind(common) => (Event::Rewind, common),
            Action::Install(common) => (Event::SnapshotInstalled, common),
        };
        let removed = state.truncate(common.0 as usize);
        state.lost_and_found.extend(removed.iter().filter(|_| saves));
        if event == Event::SnapshotInstalled {
            (state.leader.committed, state.leader.trimmed) =
                (reply.entries.len(), reply.entries.len());
            state.leader.log = reply.entries;
            state.waiting.clear();
        }
        self.record(event, cluster, format_args!("partition {partition} saves {removed:?}"));
    }
}
