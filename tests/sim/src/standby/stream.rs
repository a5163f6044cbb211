//! The messages between clusters, and the partition leaders that send and handle them.

use stela_meta_state::standby::{Site, StandbyChange};
use stela_meta_state::standby_catalog::Catalog;
use stela_standby::generation::Generation;
use stela_standby::history::History;
use stela_standby::leader::{Action, Comparison, FetchRequest, Offer};
use stela_standby::revisions::Revisions;
use stela_standby::role::Mode;
use stela_standby::watermark::Watermark;
use stela_types::ids::Offset;

use super::cluster::GROUP;
use super::mistake::Mistake;
use super::oracle::Verdict;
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
    /// The state of a primary.
    Catalog(Box<Catalog>),
    /// The state of a standby, with the catalog that its tables match.
    Standby {
        generation: Generation,
        catalog_index: u64,
        applied: Option<Revisions>,
    },
    /// A primary's request for the snapshot of a standby.
    Repair {
        partition: usize,
    },
    Fetch {
        partition: usize,
        request: FetchRequest,
    },
    Reply {
        partition: usize,
        reply: Reply,
    },
    Sealed {
        partition: usize,
        generation: Generation,
    },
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
    pub(super) fn announce_state(&mut self, from: usize) {
        let cluster = &self.clusters[from];
        let generation = cluster.role.generation();
        let body = match cluster.state.replication().filter(|replication| !replication.is_standby())
        {
            Some(replication) => Body::Catalog(Box::new(Catalog::of(&cluster.state, &replication))),
            None => {
                let catalog = cluster
                    .controller
                    .catalog
                    .as_ref()
                    .filter(|catalog| catalog.version.generation == generation);
                let applied = catalog
                    .filter(|_| cluster.controller.is_current)
                    .map(|catalog| catalog.revisions.clone());
                Body::Standby {
                    generation,
                    catalog_index: self.highest_catalog_index(from),
                    applied,
                }
            }
        };

        let others = (0..self.clusters.len()).filter(|to| *to != from);
        self.in_flight.extend(others.map(|to| Message { from, to, body: body.clone() }));
    }

    /// Adopts a generation, if it is higher.
    pub(super) fn observe(&mut self, cluster: usize, generation: Generation) {
        if generation > self.clusters[cluster].role.generation() {
            self.change(
                cluster,
                StandbyChange::Observe { group: GROUP, generation, primary: Site::default() },
            );
        }
    }

    /// Appends a marker on the primary, or continues its repair. On a standby, fetches entries and reports a seal.
    pub(super) fn act_as_leader(&mut self, from: usize, partition: usize) {
        if self.table(from, partition).is_none() {
            return;
        }

        let reports_early = self.makes(Mistake::ReportUncommittedSeal);
        let is_followed =
            self.clusters[from].controller.followed.contains(&self.streams[partition]);
        let state = &mut self.clusters[from].partitions[partition];
        let leader = &mut state.leader;
        let history = leader.history();
        leader.log.extend(leader.view.marker_to_append(history.last_marker()).map(Entry::Marker));

        if leader.view.role.mode() != Mode::Standby {
            if let Some(repair) = &state.repair {
                let to = repair.from.0 as usize;
                self.in_flight.push(Message { from, to, body: Body::Repair { partition } });
            }
            return;
        }
        if !is_followed {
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
    pub(super) fn deliver_unreliably(&mut self) -> Verdict {
        if self.in_flight.is_empty() {
            return Ok(());
        }

        let message = self.in_flight.swap_remove(self.random.index(self.in_flight.len()));
        if self.random.chance(100) {
            self.in_flight.push(message.clone());
        }
        if !self.cuts.contains(&(message.from, message.to)) && !self.random.chance(50) {
            self.deliver(message)?;
        }
        Ok(())
    }

    pub(super) fn deliver(&mut self, Message { from, to, body }: Message) -> Verdict {
        match body {
            Body::Catalog(catalog) => {
                self.observe(to, catalog.version.generation);
                self.receive_catalog(to, *catalog);
            }
            Body::Standby { generation, catalog_index, applied } => {
                self.observe(to, generation);
                let cluster = &mut self.clusters[to];
                if let Some(applied) = applied {
                    cluster.controller.applied.insert(from, (generation, applied));
                }

                // A standby ignores catalogs below its own index, so a primary that has gone backwards must advance.
                let is_primary =
                    cluster.role.generation() == generation && cluster.role.mode() != Mode::Standby;
                if is_primary && catalog_index > cluster.state.catalog_index() {
                    self.change(to, StandbyChange::AdvanceCatalog(catalog_index));
                }
            }
            Body::Repair { partition } => {
                let leader = &self.clusters[to].partitions[partition].leader;
                let entries = leader.log[..leader.committed].to_vec();
                let reply =
                    Reply { history: history_of(&entries), watermark: None, after: None, entries };
                self.in_flight.push(Message {
                    from: to,
                    to: from,
                    body: Body::Reply { partition, reply },
                });
            }
            Body::Sealed { partition, generation } => {
                self.clusters[to].controller.seals.insert((from, partition), generation);
            }
            Body::Fetch { partition, request } => {
                if let Some(reply) = self.answer(to, partition, &request) {
                    let body = Body::Reply { partition, reply };
                    self.in_flight.push(Message { from: to, to: from, body });
                }
            }
            Body::Reply { partition, .. } if self.table(to, partition).is_none() => {}
            Body::Reply { partition, reply } => {
                self.compare(to, partition, &reply.history);
                self.accept(to, partition, reply)?;
            }
        }
        Ok(())
    }

    /// Answers a standby's fetch request. Sometimes the deposed leader answers instead of the current one.
    fn answer(
        &mut self,
        cluster: usize,
        partition: usize,
        request: &FetchRequest,
    ) -> Option<Reply> {
        let state = &self.clusters[cluster].partitions[partition];
        let deposed = state.deposed.as_ref().filter(|_| self.random.chance(200));
        let leader = deposed.unwrap_or(&state.leader);
        let is_deposed = deposed.is_some();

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
            let time_ms = self.time_ms;
            let offset = history.last();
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

    /// Records whether a log has diverged from the other cluster's, and whether its repair is finished.
    fn compare(&mut self, cluster: usize, partition: usize, source: &History) {
        let state = &mut self.clusters[cluster].partitions[partition];
        let view = state.leader.view;
        match view.compare(&state.leader.history(), source) {
            Comparison::Stale if view.role.mode() != Mode::Standby => state.finish_repair(),
            Comparison::Behind => {
                state.is_diverged = false;
                state.finish_repair();
            }
            Comparison::Diverged if !state.is_diverged => {
                state.is_diverged = true;
                self.record(Event::Divergence, cluster, format_args!("partition {partition}"));
            }
            _ => {}
        }
    }

    /// Appends a reply's entries, rewinds the log or installs a snapshot, as the leader's view decides.
    fn accept(&mut self, cluster: usize, partition: usize, reply: Reply) -> Verdict {
        let appends_by_offset = self.makes(Mistake::AppendByOffset);
        let state = &mut self.clusters[cluster].partitions[partition];
        if let Some(watermark) = reply.watermark {
            state.completeness.receive(watermark, &state.leader.committed_history());
        }

        let view = state.leader.view;
        let log = state.leader.history();
        let action = match reply.after {
            Some(_) if appends_by_offset && view.role.mode() == Mode::Standby => Action::Append,
            Some(_) => view.on_entries(&log, Offset(state.leader.trimmed as u64), &reply.history),
            None => view.on_snapshot(&log, Offset(reply.entries.len() as u64), &reply.history),
        };

        match action {
            Action::Ignore => Ok(()),
            Action::Append => {
                // A delayed or duplicated reply may start with entries that the log already has.
                let overlap =
                    reply.after.and_then(|after| state.leader.log.len().checked_sub(after));
                let new_entries = overlap.and_then(|overlap| reply.entries.get(overlap..));
                state.leader.log.extend(new_entries.unwrap_or_default());
                Ok(())
            }
            Action::Rewind(common) => self.replace(cluster, partition, common.0 as usize, None),
            Action::Install(common) => {
                self.replace(cluster, partition, common.0 as usize, Some(reply.entries))
            }
        }
    }

    /// Saves and removes the entries after the first `kept`, and installs the snapshot if there is one.
    fn replace(
        &mut self,
        cluster: usize,
        partition: usize,
        kept: usize,
        snapshot: Option<Vec<Entry>>,
    ) -> Verdict {
        let first_saved = match self.clusters[cluster].partitions[partition].leader.trimmed {
            _ if self.makes(Mistake::RewindWithoutSaving) => usize::MAX,
            trimmed if self.makes(Mistake::SaveOnlyTheLog) => trimmed.saturating_sub(kept),
            _ => 0,
        };

        let state = &mut self.clusters[cluster].partitions[partition];
        let view = state.leader.view;
        let removed = state.truncate(kept);
        state.lost_and_found.extend(removed.iter().skip(first_saved));
        state.leader.view.epoch = view.epoch.next().next();

        let event = if snapshot.is_some() { Event::SnapshotInstalled } else { Event::Rewind };
        if let Some(entries) = snapshot {
            state.leader.committed = entries.len();
            state.leader.trimmed = entries.len();
            state.leader.log = entries;
            state.waiting.clear();
            state.finish_repair();
        }

        if view.is_repairing() {
            self.oracle.on_removal(&removed, self.time_ms);
        }
        self.record(event, cluster, format_args!("partition {partition} saves {removed:?}"));
        self.oracle.check_replacement(cluster, partition, view.role.generation().lineage, &removed)
    }
}
