//! Manual decisions by operators: the leader of a partition (R12, R16) and the options of a table.
//!
//! **Invariants**
//! * Requests that need heartbeats or reports are answered by the active controller. Other nameservers forward them.
//! * An unclean election is proposed only after the old leader has surrendered, or after its lease has expired and
//!   cannot be renewed (R16). To outlast leases that an earlier controller granted, this nameserver waits equally long
//!   after it becomes the controller.

use std::time::{Duration, Instant};

use stela_common::clock::Millis;
use stela_meta_state::command::{Command, Elect};
use stela_meta_state::observed::Report;
use stela_meta_state::order::Order;
use stela_meta_state::order::TableRef;
use stela_meta_state::state::{Doubt, Partition, State};
use stela_meta_state::unassigned::UNASSIGNED_ELECTION_LEVEL;
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, PartitionId, PartitionKey, TabletId, Version};
use stela_types::level::Level;
use stela_types::wire;

use super::nameserver::{NameserverService, write_reply};
use crate::control::TICK_INTERVAL;
use crate::control::manual_election::{ManualElectionGuard, OldLeaderState};
use crate::control::volatile_state::VolatileState;

/// How long an unclean election waits for the old leader to surrender or for its lease to expire. No lease lasts
/// longer.
const LEASE_EXPIRY_TIMEOUT: Duration = Duration::from_secs(25);

/// The format level from which a running leader can be replaced and tablets report diverged replicas.
const REPLACE_LEADER_LEVEL: Level = Level(3);

/// Looks up a partition by database, table name and partition id.
fn find_partition<'a>(
    state: &'a State,
    db: &str,
    name: &str,
    pid: u32,
) -> Result<(PartitionKey, &'a Partition), Refusal> {
    let table = state
        .table(db, name)
        .ok_or_else(|| Refusal::new(Code::TableNotFound, format!("table {name} does not exist")))?;
    let key = PartitionKey { tid: table.tid, pid: PartitionId(pid) };
    let partition = state.partitions.get(&key).ok_or(Code::PidNotFound)?;
    Ok((key, partition))
}

fn find_tablet(state: &State, endpoint: &str) -> Result<(TabletId, Incarnation), Refusal> {
    let (id, tablet) = state.tablet(endpoint).ok_or_else(|| {
        Refusal::new(Code::EndpointNotFound, format!("no tablet is known at {endpoint}"))
    })?;
    Ok((id, tablet.incarnation))
}

/// Describes an unassigned copy as a candidate of an unclean election.
fn unassigned_row(state: &State, tablet: TabletId, copy: &Report) -> pb::CandidateRow {
    pb::CandidateRow {
        endpoint: state.endpoint(tablet),
        healthy: state.is_healthy(tablet),
        untrusted: true,
        known: true,
        quarantined: copy.quarantined,
        last_epoch: copy.last_epoch.0,
        offset: copy.offset.0,
        commit: copy.commit.0,
        doubt: "its replica has since been moved or removed".into(),
        unassigned: true,
        ..pb::CandidateRow::default()
    }
}

impl NameserverService {
    pub(super) async fn change_options(
        &self,
        request: pb::SetTableRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        let changes = (&request).try_into()?;
        let pb::SetTableRequest { db, name, request, .. } = request;
        let table = TableRef::Name { db: db.clone(), name: name.clone() };
        Ok(self.change_table(&table, Command::SetTable { db, name, changes }, request).await)
    }

    /// Lists the job `id`, or all jobs if `id` is 0, with the number of remaining steps.
    pub(super) async fn jobs(&self, id: u64) -> Result<pb::ShowJobsReply, Refusal> {
        self.group().linearizable().await?;

        Ok(self.control().read_state(|volatile, state| {
            let selected = state.jobs.iter().filter(|(job_id, _)| id == 0 || job_id.0 == id);
            let rows = selected.map(|(id, job)| pb::JobRow {
                id: id.0,
                kind: job.kind.word().into(),
                endpoints: job.tablets.iter().map(|tablet| state.endpoint(*tablet)).collect(),
                status: job.status.word().into(),
                start_time: job.start,
                end_time: job.end,
                done: job.done,
                failed: job.failed,
                split: super::split::progress(job),
                left: if job.status.is_final() {
                    0
                } else {
                    u32::try_from(volatile.remaining(state, job)).unwrap_or(u32::MAX)
                },
                why: if job.status.is_final() {
                    job.reason.clone()
                } else {
                    volatile.waits_for(state, job)
                },
            });
            pb::ShowJobsReply { status: wire::ok(), jobs: rows.collect() }
        }))
    }

    pub(super) async fn candidates_of(
        &self,
        request: &pb::CandidatesRequest,
    ) -> Result<pb::CandidatesReply, Refusal> {
        self.group().linearizable().await?;

        self.control().read_state(|volatile, state| {
            let (key, partition) = find_partition(state, &request.db, &request.name, request.pid)?;
            let endpoint = |id: TabletId| {
                state.tablets.get(&id).map(|tablet| tablet.endpoint.clone()).unwrap_or_default()
            };

            let rows = partition.replicas.iter().map(|replica| {
                let report = volatile.report_of(state, key, replica.tablet);
                let member = partition.member(replica.tablet);
                pb::CandidateRow {
                    endpoint: endpoint(replica.tablet),
                    healthy: state.is_healthy(replica.tablet),
                    in_sync: member.is_some(),
                    untrusted: member.is_some_and(|member| member.untrusted),
                    held: replica.held,
                    known: report.is_some(),
                    quarantined: report.is_some_and(|report| report.quarantined),
                    last_epoch: report.map_or(0, |report| report.last_epoch.0),
                    offset: report.map_or(0, |report| report.offset.0),
                    commit: report.map_or(0, |report| report.commit.0),
                    doubt: partition.doubt(replica.tablet).map_or("", Doubt::text).into(),
                    set_aside: report.is_some_and(|report| report.set_aside),
                    unassigned: false,
                }
            });
            let unassigned = volatile.observed().unassigned_copies(state, key);
            let rows =
                rows.chain(unassigned.map(|(tablet, copy)| unassigned_row(state, tablet, copy)));

            Ok(pb::CandidatesReply {
                status: wire::ok(),
                epoch: partition.epoch.0,
                version: partition.version.0,
                leader: endpoint(partition.leader),
                waits: volatile.leaderless_reason(key).unwrap_or_default().into(),
                rows: rows.collect(),
            })
        })
    }

    /// Returns the active format level and the highest level that each process supports.
    pub(super) async fn level(&self) -> Result<pb::ShowLevelReply, Refusal> {
        self.group().linearizable().await?;
        let census = self.control().census();
        let rows = census.processes.iter().map(|process| pb::LevelRow {
            role: process.role.to_owned(),
            endpoint: process.endpoint.clone(),
            known: process.known.map_or(0, |level| level.0),
            holds: process.holds,
            needed: process.needed,
        });

        Ok(pb::ShowLevelReply {
            status: wire::ok(),
            level: census.level.0,
            next: Level::KNOWN.0,
            rows: rows.collect(),
            waits: if census.level < Level::KNOWN {
                census.describe_blockers()
            } else {
                String::new()
            },
        })
    }

    /// Checks that `undrop` would not expose a partially restored table. If the table was being restored when the
    /// metadata was recovered, some rows may be missing. The restore is known to have finished if a replica has taken
    /// part in a later epoch.
    pub(super) async fn check_undrop(&self, order: &Order) -> Result<(), Refusal> {
        let Order::Undrop { table, .. } = order else { return Ok(()) };
        let possibly_incomplete = |state: &State| {
            let dropped = state.dropped(table).filter(|dropped| state.may_be_restored(dropped))?;
            Some(dropped.tid.0)
        };
        let Some(restoring) = self.read(possibly_incomplete).await? else { return Ok(()) };

        let request = pb::ShowTableRequest { restoring, ..Default::default() };
        let rows = self.tables(tonic::Request::new(request)).await?.tables;
        let mut replicas =
            rows.iter().flat_map(|row| &row.partitions).flat_map(|partition| &partition.replicas);
        if replicas.any(|replica| replica.epoch > 1) {
            return Ok(());
        }

        let text = "no tablet confirms that the table was fully restored: restore it from the backup again";
        Err(Refusal::new(Code::TableNotFound, text))
    }

    /// Elects a leader even though acknowledged writes may be lost (R16).
    pub(super) async fn elect_unclean(
        &self,
        request: pb::ElectRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        let deadline = Instant::now() + LEASE_EXPIRY_TIMEOUT;
        let control = self.control();
        let key = control.read_state(|_, state| {
            find_partition(state, &request.db, &request.name, request.pid).map(|(key, _)| key)
        })?;
        let _election = ManualElectionGuard::begin(control, key)?;

        loop {
            self.group().linearizable().await?;
            let step = control.update_volatile(|volatile, state| {
                unclean_election_step(volatile, state, &request)
            })?;
            match step {
                ElectionStep::Elect(elect) => {
                    return Ok(self.write(Command::Elect(elect), request.request).await);
                }
                ElectionStep::Wait(reason) if Instant::now() >= deadline => {
                    let text = format!("{reason}; nothing was changed, try again");
                    return Err(Refusal::new(Code::Busy, text));
                }
                ElectionStep::Wait(_) => tokio::time::sleep(TICK_INTERVAL).await,
            }
        }
    }
}

/// The next step of an unclean election.
enum ElectionStep {
    /// The election can be proposed.
    Elect(Elect),
    /// The old leader may still be serving, for the given reason.
    Wait(&'static str),
}

/// Returns the next step of the requested unclean election.
fn unclean_election_step(
    volatile: &mut VolatileState,
    state: &State,
    request: &pb::ElectRequest,
) -> Result<ElectionStep, Refusal> {
    let (key, partition) = find_partition(state, &request.db, &request.name, request.pid)?;
    let (leader, incarnation) = find_tablet(state, &request.endpoint)?;
    let report = match partition.replica(leader) {
        Some(_) => volatile.report_of(state, key, leader).copied().unwrap_or_default(),
        None => electable_copy(volatile, state, key, leader)?,
    };

    // Older tablets do not distinguish a corrupt replica from a diverged one.
    let reports_divergence =
        volatile.level_of(leader, incarnation).is_some_and(|level| level >= REPLACE_LEADER_LEVEL);
    if reports_divergence && report.quarantined && !report.loading {
        let text = format!(
            "the replica on {} is corrupt, or its disk rejects writes: it cannot lead",
            request.endpoint
        );
        return Err(Refusal::new(Code::Quarantined, text));
    }

    // The old leader must have stopped serving before another one is elected.
    let old_leader = partition.leader;
    let old_incarnation = partition.leader_incarnation;
    let mut surrendered = None;
    if state.is_leader_running(partition) {
        let stepped_down = has_stepped_down(volatile, state, key, partition);
        check_replaceable(state, partition, report, stepped_down)?;
        if !stepped_down {
            volatile
                .manual_elections_mut()
                .step(key, OldLeaderState::Surrenders(old_leader, partition.epoch))?;
            return Ok(ElectionStep::Wait("the old leader has not surrendered: stop its tablet"));
        }
        surrendered = Some(old_leader);
    } else {
        let has_exited = state
            .tablets
            .get(&old_leader)
            .is_none_or(|tablet| tablet.incarnation != old_incarnation);
        // A leader may hold a lease until it counts as silent.
        if !has_exited
            && !volatile.detector.liveness_of(old_leader, old_incarnation, Millis::now()).silent
        {
            return Ok(ElectionStep::Wait("the old leader may still hold a lease"));
        }
    }

    volatile.manual_elections_mut().step(key, OldLeaderState::Replaced(old_leader))?;
    Ok(ElectionStep::Elect(Elect {
        key,
        expected: Version(request.version),
        leader,
        incarnation,
        auto: false,
        surrendered,
        unclean: Some(volatile.logs(state, key)),
    }))
}

/// Returns the report of a tablet's unassigned copy, if it has one that can be elected.
fn electable_copy(
    volatile: &VolatileState,
    state: &State,
    key: PartitionKey,
    tablet: TabletId,
) -> Result<Report, Refusal> {
    let mut copies = volatile.observed().unassigned_copies(state, key);
    let (_, copy) = copies.find(|(id, _)| *id == tablet).ok_or(Code::PidNotFound)?;

    let refused = |reason: String| {
        let text =
            format!("the copy on {} is no longer assigned, and {reason}", state.endpoint(tablet));
        Err(Refusal::new(Code::InvalidParameter, text))
    };
    if state.partitions.get(&key).is_some_and(|partition| state.is_leader_running(partition)) {
        return refused("the partition has a leader: stop the leader's tablet first".into());
    }
    if state.level < UNASSIGNED_ELECTION_LEVEL {
        return refused(format!(
            "its election needs format level {UNASSIGNED_ELECTION_LEVEL}: finish the upgrade first"
        ));
    }
    Ok(*copy)
}

/// Returns whether a leader whose tablet is running has stopped serving in this epoch: it has surrendered, or its
/// replication core was rebuilt (R1).
fn has_stepped_down(
    volatile: &VolatileState,
    state: &State,
    key: PartitionKey,
    partition: &Partition,
) -> bool {
    let report = volatile.report_of(state, key, partition.leader);
    report.is_some_and(|report| {
        report.surrendered == partition.epoch
            || (report.epoch == partition.epoch && !report.leading)
    })
}

/// Checks that a leader whose tablet is running may be replaced. This requires that it lacks entries of the chosen
/// replica or has stopped leading. In every other case, a replica can take over without loss.
fn check_replaceable(
    state: &State,
    partition: &Partition,
    chosen: Report,
    stepped_down: bool,
) -> Result<(), Refusal> {
    let refused = |text: String| Err(Refusal::new(Code::InvalidParameter, text));
    if !chosen.set_aside {
        if !stepped_down {
            return refused("the leader is running: use changeleader, which loses nothing".into());
        }

        let mut members = partition.in_sync.iter().map(|member| member.tablet);
        let electable = members
            .find(|tablet| *tablet != partition.leader && state.is_electable(partition, *tablet));
        if let Some(electable) = electable {
            let endpoint = state.endpoint(electable);
            return refused(format!("{endpoint} can lead without any loss: use changeleader"));
        }
    }

    if state.level < REPLACE_LEADER_LEVEL {
        return refused(format!(
            "the leader is running: stop its tablet, or raise the format level to {REPLACE_LEADER_LEVEL} first"
        ));
    }
    Ok(())
}

/// Converts an error that occurred before a write was proposed into a write reply.
pub(super) fn reply_or_error(outcome: Result<pb::WriteReply, Refusal>) -> pb::WriteReply {
    outcome.unwrap_or_else(|refusal| write_reply(Err(refusal)))
}

#[cfg(test)]
mod tests {
    use stela_types::schema::Table;

    use super::*;
    use crate::control::detectors::failure_detector::{StreamId, Timing};
    use crate::control::volatile_state::tests::{KEY, state};

    /// The old leader is silent, then sends heartbeats again while the election is being proposed (R16, R17).
    #[test]
    fn the_old_leader_gets_no_lease_while_an_unclean_election_is_proposed() {
        let mut state = state();
        let table = Table { tid: KEY.tid, ..Table::new("t", 1, 2) };
        state.tables.insert(KEY.tid, table);
        let old = TabletId(1);
        let next = TabletId(2);
        state.tablets.get_mut(&old).unwrap().healthy = false;

        let timing = Timing::new(0, 200);
        let mut volatile = VolatileState::new(timing, Millis(0));
        volatile.detector.on_stream_opened(old, Incarnation(1), StreamId(1), Millis(0));
        let lease = |volatile: &VolatileState, tablet: TabletId| {
            volatile.lease(&state, tablet, Incarnation(tablet.0.into()), Millis(0))
        };

        let endpoint = state.endpoint(next);
        let request = pb::ElectRequest { name: "t".into(), endpoint, ..Default::default() };
        assert!(
            unclean_election_step(&mut volatile, &state, &request).is_err(),
            "nobody has ordered it"
        );

        volatile.manual_elections_mut().begin(KEY);
        assert!(lease(&volatile, old).is_some());

        assert!(matches!(
            unclean_election_step(&mut volatile, &state, &request),
            Ok(ElectionStep::Elect(_))
        ));
        assert_eq!(lease(&volatile, old), None);
        assert!(lease(&volatile, next).is_some());

        volatile.allow_leases();
        assert_eq!(lease(&volatile, old), None, "a pass of the planner does not end that");
        volatile.manual_elections_mut().end(KEY);
        assert!(lease(&volatile, old).is_some());
    }
}
