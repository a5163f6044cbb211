//! Changes the defaults of a database, and applies them and those of the cluster to a new table.

use stela_common::guard::{Caller, Role};
use stela_meta_state::command::Command;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::code::Refusal;
use stela_types::defaults::{MIN_INSYNC, TableDefaults, Unspecified};
use stela_types::options::{MAJORITY, REPLICA_COUNT_LEVEL, majority_of};
use stela_types::schema::Table;

use super::nameserver::{NameserverService, check_database};

impl NameserverService {
    pub(super) async fn change_table_defaults(
        &self,
        caller: Option<Caller>,
        request: pb::SetTableDefaultsRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        let pb::SetTableDefaultsRequest { db, changes, creates_database, request } = request;
        if creates_database {
            if let Some(caller) = caller {
                caller.require_role(Role::Operator, None)?;
            }
            check_database(&db)?;
        }

        // Changes that are invalid in themselves may have any size, so they must not reach the Raft log.
        let changes = changes.into_iter().collect();
        TableDefaults::default().changed(&changes)?;

        self.raise_level_of_new_cluster().await?;
        Ok(self.write(Command::SetTableDefaults { db, changes, creates_database }, request).await)
    }
}

/// Completes the definition of a new table. The database's `min_insync` takes precedence over the cluster's.
pub(super) fn apply_defaults(
    state: &State,
    table: &mut Table,
    unspecified: &Unspecified,
    has_min_insync: bool,
) {
    let defaults = state.table_defaults(&table.db);
    // A client that is too old to say what it has left unspecified may have lowered the count itself.
    let is_known = !unspecified.names().is_empty();
    table.declared_replicas =
        if is_known { defaults.declared_replicas(table, unspecified) } else { 0 };
    if !defaults.is_empty() {
        defaults.apply_to(table, unspecified, state.cluster_size());
    }

    // A `min_insync` of 1 gives way to the cluster's default, unless the caller or the database has chosen it.
    let is_inherited = unspecified.contains(MIN_INSYNC) && defaults.contains(MIN_INSYNC);
    let is_chosen = has_min_insync || table.options.min_insync_majority;
    let follows_cluster = table.options.min_insync == 1 && !is_chosen && !is_inherited;
    table.options.min_insync_majority |= follows_cluster && state.default_min_insync() == MAJORITY;

    // An inherited minimum that was lowered for lack of tablets must rise with the replicas, as a majority does.
    let declared_majority = majority_of(table.declared_replicas as usize);
    let inherited = defaults.number(MIN_INSYNC).filter(|_| is_inherited);
    table.options.min_insync_majority |= state.level >= REPLICA_COUNT_LEVEL
        && inherited.is_some_and(|minimum| {
            minimum > table.options.min_insync && minimum as usize == declared_majority
        });
    table.resolve_majority();

    // Lower levels can store only the number.
    if follows_cluster && state.level < REPLICA_COUNT_LEVEL {
        table.options.min_insync_majority = false;
    }
    if state.level < REPLICA_COUNT_LEVEL {
        table.declared_replicas = 0;
    }
}
