//! Tells the brief pause of a partition from an outage.
//!
//! A partition does not serve for a moment while its leader switches or it splits. The nameserver gives no reason for
//! such a pause, so the doctor reads the tables again to see whether it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::code::Refusal;
use stela_proto::nameserver::{PartitionRow, TableRow};
use tokio::time::Instant;

/// The delay between two reads of the tables.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Reads the tables, and rereads them until no partition is paused or `timeout` has passed.
///
/// A partition that has been seen serving keeps its row. Otherwise, a series of pauses in different partitions would
/// look like an outage.
///
/// # Errors
/// Fails if the first read fails.
pub(crate) async fn read_past_pauses<F: Future<Output = Result<Vec<TableRow>, Refusal>>>(
    mut read_tables: impl FnMut() -> F,
    timeout: Duration,
) -> Result<Vec<TableRow>, Refusal> {
    let mut tables = read_tables().await?;
    let deadline = Instant::now() + timeout;

    while tables.iter().any(has_paused_partition) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(later) = read_tables().await else { break };
        update_paused_partitions(&mut tables, &later);
    }
    Ok(tables)
}

fn is_paused(partition: &PartitionRow) -> bool {
    !partition.serving && partition.waits.is_empty()
}

fn has_paused_partition(table: &TableRow) -> bool {
    table.partitions.iter().any(is_paused)
}

fn table_id(row: &TableRow) -> Option<u32> {
    row.table.as_ref().map(|table| table.tid)
}

/// Replaces the rows of paused partitions with their `later` rows, and removes those that no longer exist.
fn update_paused_partitions(tables: &mut [TableRow], later: &[TableRow]) {
    let mut later_partitions = BTreeMap::new();
    for table in later {
        for partition in &table.partitions {
            later_partitions.insert((table_id(table), partition.pid), partition);
        }
    }

    for table in tables {
        let tid = table_id(table);
        table.partitions.retain_mut(|partition| {
            if !is_paused(partition) {
                return true;
            }
            let Some(later) = later_partitions.get(&(tid, partition.pid)) else { return false };
            partition.clone_from(later);
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use stela_client::Code;
    use stela_proto::common::Table;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Builds a table with a partition for each letter: `s` serves, `p` pauses, and `w` waits for a stated reason.
    fn table(tid: u32, states: &str) -> TableRow {
        let partitions = (0..).zip(states.chars()).map(|(pid, state)| PartitionRow {
            pid,
            serving: state == 's',
            waits: if state == 'w' { "auto_failover is off".into() } else { String::new() },
            ..PartitionRow::default()
        });
        TableRow {
            table: Some(Table { tid, ..Table::default() }),
            partitions: partitions.collect(),
            ..TableRow::default()
        }
    }

    /// Returns the result and its delay, if the nameserver gives these replies and then repeats the last one.
    async fn read(replies: &[Result<Vec<TableRow>, Refusal>]) -> (Vec<TableRow>, Duration) {
        let mut replies = replies.iter().chain(replies.last().into_iter().cycle()).cloned();
        let started_at = Instant::now();
        let tables = read_past_pauses(|| std::future::ready(replies.next().unwrap()), TIMEOUT);
        (tables.await.unwrap(), started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn serving_partitions_and_outages_with_a_reason_cause_no_delay() {
        let tables = vec![table(1, "sw")];
        assert_eq!(read(&[Ok(tables.clone())]).await, (tables, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_series_of_pauses_in_different_partitions_is_no_outage() {
        let replies = ["pps", "spp", "psp"].map(|states| Ok(vec![table(1, states)]));
        assert_eq!(read(&replies).await, (vec![table(1, "sss")], 2 * POLL_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_that_does_not_end_is_returned_after_the_timeout() {
        let tables = vec![table(1, "p"), table(2, "s")];
        assert_eq!(read(&[Ok(tables.clone())]).await, (tables, TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_that_becomes_an_outage_is_returned_with_its_reason() {
        let replies = ["p", "w", "s"].map(|states| Ok(vec![table(1, states)]));
        assert_eq!(read(&replies).await, (vec![table(1, "w")], POLL_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn the_partitions_of_a_dropped_table_are_no_outage() {
        let replies = [Ok(vec![table(1, "pp")]), Ok(Vec::new())];
        assert_eq!(read(&replies).await.0, [table(1, "")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_reread_keeps_the_pause() {
        let replies = [Ok(vec![table(1, "p")]), Err(Code::NotLeader.into())];
        assert_eq!(read(&replies).await, (vec![table(1, "p")], POLL_INTERVAL));
    }
}
