//! Reports where replicas are, which failures the tables and the nameservers survive, and what a job would move. The
//! active controller answers these requests, because they depend on the tablets' reports.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_meta_state::job::JobKind;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::placement::{self, Move, MoveKind};
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_proto::{common, nameserver as pb};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::survival::Survival;
use stela_types::wire::{self, Malformed};

use super::nameserver::NameserverService;
use crate::raft::membership::voters::MemberStatus;

/// The time for which a dry run waits for the first reports after a nameserver failover or a tablet restart.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl NameserverService {
    pub(super) async fn placement(&self) -> Result<pb::ShowPlacementReply, Refusal> {
        let members = self.group().committed_members().await?;
        let locality =
            |member: &MemberStatus| self.group().locality_of(member.id, &member.endpoint);
        let nameservers = members.iter().map(|member| pb::NameserverPlacement {
            endpoint: member.endpoint.clone(),
            locality: Some((&locality(member)).into()),
            voter: member.voter,
            responsive: member.responsive,
        });
        let nameservers = nameservers.collect();
        let quorum_survives = encode_survival(self.quorum_survival(&members));

        Ok(self.control().read_state(|volatile, state| pb::ShowPlacementReply {
            status: wire::ok(),
            tablets: tablets(state, volatile.observed()),
            tables: tables(state, volatile.observed()),
            nameservers,
            quorum_survives,
            moves: running_moves(state, volatile.observed()),
            repairs: state.auto_failover() && state.auto_balance(),
        }))
    }

    /// Returns the failure after which a majority of the voters is still responsive.
    pub(crate) fn quorum_survival(&self, members: &[MemberStatus]) -> Survival {
        let voters = || members.iter().filter(|member| member.voter);
        let responsive = voters().filter(|member| member.responsive);
        let responsive: Vec<Locality> = responsive
            .map(|member| self.group().locality_of(member.id, &member.endpoint))
            .collect();
        Survival::of(&responsive.iter().collect::<Vec<_>>(), |survivors| {
            2 * survivors.len() > voters().count()
        })
    }

    /// Waits until every healthy tablet has reported its sizes, as a job does before it plans.
    async fn await_reports(&self) -> Result<(), Refusal> {
        let reported = async {
            while self.control().read_state(|volatile, _| volatile.observed().awaits_reports) {
                tokio::time::sleep(REPORT_POLL_INTERVAL).await;
            }
        };

        tokio::time::timeout(REPORT_TIMEOUT, reported).await.map_err(|_| {
            Refusal::new(
                Code::TabletNotHealthy,
                "some tablets have not reported their sizes yet: try again",
            )
        })
    }

    pub(super) async fn dry_run(
        &self,
        request: pb::PlanJobRequest,
    ) -> Result<pb::PlanJobReply, Refusal> {
        let kind = JobKind::parse(&request.kind).ok_or(Malformed("kind"))?;
        self.group().linearizable().await?;
        self.await_reports().await?;

        // The forecast works on a copy, because it can take seconds and heartbeats need the same lock.
        let (state, observed) = self
            .control()
            .read_state(|volatile, state| (state.clone(), volatile.observed().clone()));
        let forecast = tokio::task::spawn_blocking(move || {
            let state = &state;
            let forecast = plan::dry_run(state, &observed, kind, &request.endpoints)?;
            let changes = forecast.changes.iter().filter_map(|change| {
                let table = state.tables.get(&change.tid).filter(|table| table.hidden.is_none())?;
                Some(pb::SurvivalChange {
                    db: table.db.clone(),
                    name: table.name.clone(),
                    before: encode_survival(change.before),
                    after: encode_survival(change.after),
                })
            });

            Ok(pb::PlanJobReply {
                status: wire::ok(),
                moves: forecast.moves.iter().map(|planned| move_row(state, planned)).collect(),
                truncated: forecast.truncated,
                blocked_replicas: count(forecast.blocked_replicas),
                changes: changes.collect(),
                obstacles: forecast.obstacles,
                purged_tables: forecast.purged_tables,
            })
        });

        forecast.await.map_err(|error| {
            Refusal::new(Code::CreateOpFailed, format!("the dry run failed: {error}"))
        })?
    }
}

fn encode_survival(survival: Survival) -> i32 {
    pb::Survival::from(survival).into()
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the resources and the load of each tablet, sorted by address.
fn tablets(state: &State, observed: &Observed) -> Vec<pb::TabletPlacement> {
    let mut obstacles = plan::rebuild_obstacles(state, observed);
    let rows = state.tablets.iter().map(|(id, tablet)| {
        let row = pb::TabletPlacement {
            endpoint: tablet.endpoint.clone(),
            locality: Some((&placement::locality_of(state, observed, *id)).into()),
            healthy: tablet.healthy,
            leaving: tablet.leaving,
            resources: observed.resources.get(id).map(|resources| common::Resources {
                memory_limit: resources.memory_limit,
                memory_used: resources.memory_used,
                disk_total: resources.disk_total,
                disk_free: resources.disk_free,
                disk_reserve: resources.disk_reserve,
            }),
            low_on_space: observed.low_on_space.contains(id),
            slow_disk: observed.slow.contains(id),
            flapping: observed.flapping.contains(id),
            rebuild_obstacles: obstacles.remove(id).unwrap_or_default(),
            ..Default::default()
        };
        (*id, row)
    });
    let mut rows: BTreeMap<TabletId, pb::TabletPlacement> = rows.collect();

    for (key, partition) in &state.partitions {
        for replica in &partition.replicas {
            let Some(row) = rows.get_mut(&replica.tablet) else { continue };
            let report = observed.replicas.get(&(*key, replica.tablet));
            row.replicas += 1;
            row.leaders +=
                u32::from(partition.leader == replica.tablet && !state.is_dropped(key.tid));
            row.data_bytes = row.data_bytes.saturating_add(report.map_or(0, |report| report.disk));
        }
    }

    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    rows
}

/// Returns the fault tolerance of each table, sorted by database and name.
fn tables(state: &State, observed: &Observed) -> Vec<pb::TablePlacement> {
    let rows = placement::table_safety(state, observed).into_iter().filter_map(|(tid, safety)| {
        let table = state.tables.get(&tid)?;
        Some(pb::TablePlacement {
            db: table.db.clone(),
            name: table.name.clone(),
            survives: encode_survival(safety.survives),
            accepts_writes: encode_survival(safety.accepts_writes),
            achievable: encode_survival(safety.achievable),
            misplaced_partitions: count(safety.misplaced_partitions),
            insync_zones: count(safety.in_sync_zones),
            leaders_outside_zone: count(safety.leaders_outside_zone),
        })
    });

    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|a, b| (&a.db, &a.name).cmp(&(&b.db, &b.name)));
    rows
}

/// Returns the operations that are copying a replica now.
fn running_moves(state: &State, observed: &Observed) -> Vec<pb::Move> {
    let running = |key: PartitionKey, partition| {
        let (id, op) =
            state.current_op(partition).filter(|(_, op)| op.status == OpStatus::Doing)?;
        let bytes = observed.replicas.get(&(key, partition.leader)).map_or(0, |report| report.disk);
        let copy = Move {
            key,
            kind: MoveKind::Replica,
            from: op.tablet,
            to: Some(op.copies_to()?),
            bytes,
        };

        let row = move_row(state, &copy);
        Some(pb::Move {
            from: if op.kind == OpKind::Migrate { row.from } else { String::new() },
            op: id.0,
            start_time: op.start,
            automatic: op.is_automatic_move() && state.level >= Level(4),
            ..row
        })
    };

    state.partitions.iter().filter_map(|(key, partition)| running(*key, partition)).collect()
}

fn move_row(state: &State, planned: &Move) -> pb::Move {
    let table = state.tables.get(&planned.key.tid);
    let (db, name) = table.map(|table| (table.db.clone(), table.name.clone())).unwrap_or_default();
    pb::Move {
        db,
        name,
        pid: planned.key.pid.0,
        leader: planned.kind == MoveKind::Leader,
        from: state.endpoint(planned.from),
        to: planned.to.map(|to| state.endpoint(to)).unwrap_or_default(),
        bytes: planned.bytes,
        ..Default::default()
    }
}
