//! Makes a standby's tables split as the primary's have (S13), and explains why they have not.

use std::collections::BTreeMap;

use stela_meta_state::observed::SplitRequest;
use stela_meta_state::standby::StandbyGroup;
use stela_meta_state::standby_catalog;
use stela_meta_state::state::State;
use stela_types::ids::{PartitionKey, TableId};
use stela_types::schema::Table;

use super::{Control, GroupState};

/// A standby that lacks partitions and lags by this much is not merely a step behind a running split.
const MAX_SPLIT_LAG_MS: u64 = 10_000;

impl GroupState {
    /// Returns the next split of each table that is ready for it. Only a standby has a catalog of its generation.
    fn split_requests(
        &self,
        state: &State,
        replication: &StandbyGroup,
    ) -> BTreeMap<TableId, SplitRequest> {
        let generation = replication.role.generation();
        let Some((catalog, _)) = self.standby.catalog(generation) else { return BTreeMap::new() };

        let requests = state.replicated_tables().filter_map(|(_, table)| {
            let parent =
                PartitionKey { tid: table.tid, pid: table.partitioning().next_parent().pid };
            let report = self.progress.current_report(state, generation, parent);
            let is_awaited =
                report.is_some_and(|report| report.awaited_child == table.partition_num);
            Some((table.tid, standby_catalog::next_split(state, catalog, table, is_awaited)?))
        });
        requests.collect()
    }
}

/// Passes the splits that are due to the planner, and withdraws all others.
pub(super) fn request(control: &Control) {
    let requests = control
        .with_group(|sites, state, replication| sites.split_requests(state, replication))
        .unwrap_or_default();
    let has_changed = control.volatile.lock().request_splits(requests);
    if has_changed {
        control.planner_wakeup.send_replace(());
    }
}

/// Explains the lag of a standby that has `count` partitions of the primary's table, if that count is the cause.
pub(super) fn describe_lag(primary: &Table, count: usize, lag_ms: Option<u64>) -> Option<String> {
    let primary_count = primary.partition_num as usize;
    if count > primary_count {
        return Some(format!(
            "the standby has {count} partitions, and waits for the primary's split, which has reached {primary_count}"
        ));
    }

    let is_late = count < primary_count && lag_ms.is_some_and(|lag_ms| lag_ms >= MAX_SPLIT_LAG_MS);
    is_late.then(|| {
        format!(
            "the standby has split into only {count} of the primary's {primary_count} partitions"
        )
    })
}
