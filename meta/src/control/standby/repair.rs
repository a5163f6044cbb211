//! Starts and tracks the repairs that replace this cluster's partitions with those of another cluster (X17).

use std::collections::BTreeSet;

use stela_common::clock::Millis;
use stela_meta_state::divergence::{Repair, RestoredTable};
use stela_meta_state::standby::{StandbyChange, StandbyGroup};
use stela_meta_state::standby_catalog;
use stela_meta_state::state::State;
use stela_proto::standby::TableProgress;
use stela_proto::{heartbeat, nameserver as pb};
use stela_standby::generation::ClusterId;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionId, PartitionKey, StreamId, TabletId};
use stela_types::schema::Table;

use super::{Control, GroupState};

fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

impl Control {
    /// Returns the change that starts or cancels a repair of this cluster.
    pub(crate) fn plan_repair(&self, request: &pb::RepairTable) -> Result<StandbyChange, Refusal> {
        let sites = self.standby.state.lock();
        self.read_state(|volatile, state| {
            let replication = state
                .replication()
                .ok_or_else(|| invalid("this cluster is neither a primary nor a standby"))?;
            if request.cancel {
                return cancel(state, &replication, request);
            }

            if state.partitions.values().any(|partition| partition.copies_unknown) {
                return Err(invalid("the tablets may have newer tables and rows than the recovered metadata: run stela cluster adopt first"));
            }

            let from = sites.connected_source(&replication, &request.from)?;
            if replication.is_standby() {
                return repair_standby(state, from, request);
            }
            let place = |table: &Table| volatile.place_table(state, table);
            sites.repair_primary(state, &replication, from, request, place)
        })
    }

    /// Returns the running repairs for the tablets. They are read from the metadata, so that no tablet learns of a
    /// later election, or of a restored table, before them.
    pub(in crate::control) fn repair_orders(&self) -> Vec<heartbeat::RepairOrder> {
        let repairs = self.group.store().read(|state| {
            let mut repairs = state.divergence().repairs;
            repairs.retain(|stream, repair| !state.repair_awaits_split(*stream, repair));
            repairs
        });

        let mut orders = Vec::new();
        for (stream, repair) in repairs {
            let sites = self.standby.state.lock();
            let mut tables =
                sites.peers.get(&repair.from).into_iter().flat_map(|peer| &peer.site.tables);
            let source = tables.find(|table| table.stream == stream.0);
            let leader_of = |pid: &PartitionId| source?.leaders.get(pid.0 as usize).cloned();

            orders.extend(repair.partitions.iter().map(|pid| heartbeat::RepairOrder {
                id: repair.id,
                stream: stream.0,
                pid: pid.0,
                forced: repair.is_forced,
                source: leader_of(pid).unwrap_or_default(),
            }));
        }
        orders
    }
}

impl GroupState {
    /// Returns the cluster with this alias, if this cluster can copy from it now.
    fn connected_source(
        &self,
        replication: &StandbyGroup,
        alias: &str,
    ) -> Result<ClusterId, Refusal> {
        let generation = replication.role.generation();
        let source =
            replication.membership.find(alias).filter(|(id, _)| *id != replication.role.cluster());
        let Some((from, _)) = source else {
            return Err(invalid(format!(
                "there is no other cluster {alias}: see stela replication status"
            )));
        };
        if replication.is_standby() && from != generation.primary {
            return Err(invalid(format!(
                "a standby copies only from the primary: repair the primary from {alias} first"
            )));
        }

        let peer = self.peers.get(&from).filter(|peer| peer.is_connected(Millis::now()));
        if peer.is_some_and(|peer| peer.generation() == Some(generation)) {
            return Ok(from);
        }
        let text = format!("cluster {alias} is unreachable: see stela replication status");
        Err(Refusal::new(Code::Behind, text))
    }

    /// Returns the change that starts copying a table from a standby to this primary.
    fn repair_primary(
        &self,
        state: &State,
        replication: &StandbyGroup,
        from: ClusterId,
        request: &pb::RepairTable,
        place: impl Fn(&Table) -> Option<Vec<Vec<TabletId>>>,
    ) -> Result<StandbyChange, Refusal> {
        let source = self.source_progress(state, replication, from, request)?;

        // The caller retries briefly, because the standby's report may predate the end of that repair.
        if source.repairing {
            let text = format!(
                "the table is being repaired in the other direction: cancel that repair on {}",
                request.from
            );
            return Err(Refusal::new(Code::Behind, text));
        }

        // The cluster with fewer partitions splits for the repair. Only a held table stays unchanged meanwhile.
        let stream = StreamId(source.stream);
        let source_count = source.commits.len();
        let count = state
            .table_of_stream(stream)
            .map_or(source_count, |table| table.partition_num as usize);
        if count < source_count && source.held.is_none() {
            return Err(invalid(format!(
                "the table has {source_count} partitions on {}, but only {count} on the primary: wait until stela \
                 replication status --tables shows it as diverged, or until stela lost list there shows its rows",
                request.from
            )));
        }

        let held_table = source.held.as_ref().map(Table::try_from).transpose()?;
        let partitions =
            requested_partitions(request, count.max(source_count), held_table.is_some())?;
        if let Some(pid) = partitions.iter().find(|pid| source.unserved.contains(&pid.0)) {
            let text = format!(
                "partition {pid} has no serving leader on {}: run stela doctor there, or name the other partitions",
                request.from
            );
            return Err(Refusal::new(Code::Behind, text));
        }

        let restored = held_table
            .map(|held_table| restored_table(state, stream, &held_table, place))
            .transpose()?;

        // Under its own TTL, the primary may have expired rows without its log having diverged.
        let mut repair = new_repair(from, partitions, source.has_other_ttl);
        repair.filled_version = Some(match state.table_of_stream(stream) {
            Some(own_table) => own_table.filled_version().min(source.filled_version),
            None => source.filled_version,
        });
        Ok(StandbyChange::BeginRepair { stream, repair, restored: restored.map(Box::new) })
    }

    /// Returns a standby's progress on the requested table. Held tables are matched by name first, because the primary
    /// may lack them.
    fn source_progress(
        &self,
        state: &State,
        replication: &StandbyGroup,
        from: ClusterId,
        request: &pb::RepairTable,
    ) -> Result<&TableProgress, Refusal> {
        let reported = self.reported_progress(replication, from);
        for &progress in reported.values() {
            if let Some(table) = &progress.held
                && table.db == request.db
                && table.name == request.name
            {
                return Ok(progress);
            }
        }

        let (stream, _) = replicated_table(state, request)?;
        match reported.get(&stream) {
            Some(&progress) if !progress.commits.is_empty() => Ok(progress),
            _ => Err(invalid(format!(
                "standby {} has no copy of the table: choose another standby, or restore a backup",
                request.from
            ))),
        }
    }

    /// Returns the changes that record the partitions whose leaders have finished their repair.
    pub(super) fn finished_repairs(
        &self,
        state: &State,
        replication: &StandbyGroup,
    ) -> Vec<StandbyChange> {
        let mut changes = Vec::new();
        for (stream, repair) in state.divergence().repairs {
            let Repair { id, mut partitions, .. } = repair;

            // If the table no longer exists, all of its partitions count as finished.
            if let Some(table) = state.table_of_stream(stream) {
                partitions.retain(|pid| {
                    let key = PartitionKey { tid: table.tid, pid: *pid };
                    let report =
                        self.progress.current_report(state, replication.role.generation(), key);
                    report.is_some_and(|report| report.repaired == id)
                });
            }

            if !partitions.is_empty() {
                changes.push(StandbyChange::EndRepair { id, partitions });
            }
        }
        changes
    }

    /// Describes the running repairs.
    pub(super) fn repair_rows(
        &self,
        state: &State,
        replication: &StandbyGroup,
    ) -> Vec<pb::RepairRow> {
        let describe = |(stream, repair): (StreamId, Repair)| {
            let table = state.table_of_stream(stream)?;
            let awaits_split = state.repair_awaits_split(stream, &repair);
            let problem = repair.partitions.iter().find_map(|pid| {
                if awaits_split {
                    let text = "its split was canceled: start it again with stela table split";
                    return state.split_target(table).is_none().then(|| text.to_owned());
                }

                let key = PartitionKey { tid: table.tid, pid: *pid };
                let report =
                    self.progress.current_report(state, replication.role.generation(), key);
                let problem = report.map_or("it has no serving leader", |report| &report.problem);
                (!problem.is_empty()).then(|| format!("partition {pid}: {problem}"))
            });

            Some(pb::RepairRow {
                db: table.db.clone(),
                name: table.name.clone(),
                from: replication.membership.alias_of(repair.from),
                partitions: repair.partitions.iter().map(|pid| pid.0).collect(),
                problem: problem.unwrap_or_default(),
            })
        };
        state.divergence().repairs.into_iter().filter_map(describe).collect()
    }
}

/// Names the tables whose last repair was canceled.
pub(super) fn canceled_repair_rows(state: &State) -> Vec<pb::RepairRow> {
    let streams = state.peer_record().canceled_repairs;
    let tables = streams.into_iter().filter_map(|stream| state.table_of_stream(stream));
    tables
        .map(|table| pb::RepairRow {
            db: table.db.clone(),
            name: table.name.clone(),
            ..Default::default()
        })
        .collect()
}

fn new_repair(from: ClusterId, partitions: BTreeSet<PartitionId>, is_forced: bool) -> Repair {
    // The ID is never 0, which in a leader's report means that no repair has finished.
    Repair { id: rand::random::<u64>().max(1), from, partitions, is_forced, filled_version: None }
}

fn replicated_table<'a>(
    state: &'a State,
    request: &pb::RepairTable,
) -> Result<(StreamId, &'a Table), Refusal> {
    let table =
        state.table(&request.db, &request.name).and_then(|table| Some((table.stream?, table)));
    let text = "there is no such replicated table: stela replication status --tables lists them";
    table.ok_or_else(|| Refusal::new(Code::TableNotFound, text))
}

/// Returns the partitions that a request names, or all `count` of them. A held table is repaired only as a whole.
fn requested_partitions(
    request: &pb::RepairTable,
    count: usize,
    is_held: bool,
) -> Result<BTreeSet<PartitionId>, Refusal> {
    if request.partitions.is_empty() {
        return Ok((0..).take(count).map(PartitionId).collect());
    }
    if is_held {
        return Err(invalid(
            "the clusters disagree on the table's definition: repair the entire table",
        ));
    }

    match request.partitions.iter().find(|pid| **pid as usize >= count) {
        Some(pid) => {
            Err(invalid(format!("the table has no partition {pid}: give a number below {count}")))
        }
        None => Ok(request.partitions.iter().copied().map(PartitionId).collect()),
    }
}

/// Returns the change that starts copying a table from the primary to this standby.
fn repair_standby(
    state: &State,
    from: ClusterId,
    request: &pb::RepairTable,
) -> Result<StandbyChange, Refusal> {
    let (stream, table) = replicated_table(state, request)?;
    let is_held = state.catalog_record().held.contains_key(&stream);
    let partitions = requested_partitions(request, table.partition_num as usize, is_held)?;

    // Without a known divergence, the operator distrusts rows that the logs cannot tell apart.
    let is_forced = !is_held && !state.divergence().partitions.contains_key(&stream);
    Ok(StandbyChange::BeginRepair {
        stream,
        repair: new_repair(from, partitions, is_forced),
        restored: None,
    })
}

/// Returns the definition with which the primary can store all rows of a table that a standby holds.
fn restored_table(
    state: &State,
    stream: StreamId,
    held_table: &Table,
    place: impl Fn(&Table) -> Option<Vec<Vec<TabletId>>>,
) -> Result<RestoredTable, Refusal> {
    if state
        .table(&held_table.db, &held_table.name)
        .is_some_and(|other| other.stream != Some(stream))
    {
        let name = &held_table.name;
        let text = format!(
            "this cluster has another table named {name}: rename it first, with the commands 'drop {name}' and 'undrop {name} NEW_NAME'"
        );
        return Err(Refusal::new(Code::TableExists, text));
    }

    if let Some(own_table) = state.table_of_stream(stream) {
        let text = "the clusters have made incompatible changes to the table's columns or indexes: repair the standby from the primary, and then merge its saved rows with stela lost insert --table";
        let table =
            standby_catalog::restored(held_table, own_table).ok_or_else(|| invalid(text))?;
        return Ok(RestoredTable { table, placement: Vec::new() });
    }

    let table = standby_catalog::new_copy(state, held_table, u32::MAX);
    let placement = place(&table).ok_or_else(|| {
        invalid(format!(
            "this cluster needs {} healthy tablets to create the table: start its tablets",
            table.replica_num
        ))
    })?;
    Ok(RestoredTable { table, placement })
}

/// Returns the change that cancels the repair of the requested table.
fn cancel(
    state: &State,
    replication: &StandbyGroup,
    request: &pb::RepairTable,
) -> Result<StandbyChange, Refusal> {
    let is_requested = |(stream, _): &(StreamId, Repair)| {
        state
            .table_of_stream(*stream)
            .is_some_and(|table| table.db == request.db && table.name == request.name)
    };
    let Some((_, repair)) = state.divergence().repairs.into_iter().find(is_requested) else {
        return Err(invalid(
            "the table is not being repaired in this cluster: stela replication status lists the repairs",
        ));
    };

    if repair.is_forced && !replication.is_standby() {
        return Err(invalid(
            "the standby would then expire the rows that this repair restores: let the repair finish, or remove the standby",
        ));
    }
    Ok(StandbyChange::CancelRepair(repair.id))
}
