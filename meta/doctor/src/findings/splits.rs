//! Finds tables that need more partitions, and splits that make no progress.

use stela_proto::nameserver::{PartitionRow, ReplicaRow, TableRow};
use stela_types::plural::pluralize;
use stela_types::schema::{Table, limits};
use stela_types::units::size;

use super::{Facts, Findings, Level, MAX_LISTED_NAMES, duration, quoted, summarize};
use crate::names::describe_job;
use crate::names::table_name;

/// Copying a larger replica takes over four minutes at the default of `--snapshot-transfer-mb-s`.
const LARGE_PARTITION_BYTES: u64 = 16 << 30;
/// A smaller table is not worth spreading over all tablets.
const MIN_SPREAD_TABLE_BYTES: u64 = 1 << 30;
/// Balancing moves whole replicas, so it needs more than one partition per tablet.
const ADVISED_PARTITIONS_PER_TABLET: u64 = 2;
/// A job is reported if it has split no partition for this long.
const STALL_TIMEOUT_SECS: u64 = 600;

/// A table that could split now.
struct Candidate {
    name: String,
    partitions: u64,
    /// The size of one replica of each partition that a split would divide.
    total_bytes: u64,
    largest_bytes: u64,
}

impl Candidate {
    fn new(facts: &Facts, row: &TableRow) -> Option<Self> {
        let table = Table::try_from(row.table.as_ref()?).ok()?;
        let is_on_standby = row.complete_until.is_some();
        let can_split = table.reason_against_splits().is_none();
        if is_on_standby || !can_split || is_splitting(facts, &table) {
            return None;
        }

        // The rows of a key stay together, so a partition with a single key does not shrink.
        let replicas = row.partitions.iter().filter_map(smallest_in_sync_replica);
        let sizes = replicas.filter(|replica| replica.key_cnt > 1).map(|replica| replica.disk);
        Some(Self {
            name: table_name(&table.db, &table.name),
            partitions: table.partition_num.max(1).into(),
            total_bytes: sizes.clone().fold(0, u64::saturating_add),
            largest_bytes: sizes.max()?,
        })
    }

    /// Returns the lowest valid count that leaves neither large nor too few partitions, or else the highest valid one.
    fn advised_count(&self, tablets: u64) -> u64 {
        let for_size = self.partitions * self.largest_bytes.div_ceil(LARGE_PARTITION_BYTES);
        let wanted = for_size.max(tablets * ADVISED_PARTITIONS_PER_TABLET);

        let mut count = 2 * self.partitions;
        while count < wanted && 2 * count <= u64::from(limits::PARTITIONS) {
            count *= 2;
        }
        count
    }
}

/// Returns the replica whose size is closest to that of the rows, because the others have more to merge.
fn smallest_in_sync_replica(partition: &PartitionRow) -> Option<&ReplicaRow> {
    let in_sync = partition.replicas.iter().filter(|replica| replica.known && replica.in_sync);
    in_sync.min_by_key(|replica| replica.disk)
}

/// Returns whether a table is partly split, or has a job that is about to split it.
fn is_splitting(facts: &Facts, table: &Table) -> bool {
    let running = facts.jobs.iter().filter(|job| job.end_time == 0);
    let mut splits = running.filter_map(|job| job.split.as_ref());
    table.is_splitting() || splits.any(|split| split.db == table.db && split.name == table.name)
}

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    report_stalled_jobs(facts, findings);
    advise_splits(facts, findings);
}

fn report_stalled_jobs(facts: &Facts, findings: &mut Findings) {
    for job in facts.jobs.iter().filter(|job| job.end_time == 0) {
        let Some(split) = &job.split else { continue };
        let idle_secs = facts.now_secs.saturating_sub(split.progress_time);
        if idle_secs <= STALL_TIMEOUT_SECS {
            continue;
        }

        let idle_time = duration(idle_secs as f64);
        let title = format!("a split has made no progress for {idle_time}: {}", describe_job(job));
        let impact =
            "Until it ends, the table's replicas are not balanced, and it cannot get a new index.";
        let remedy = "remove the cause for which the job waits; it then continues automatically";

        // The rewrite of a large table between two doublings can take hours.
        let factor = split.partitions.checked_div(split.start_partitions).unwrap_or(0);
        let has_doubled = factor > 1
            && factor.is_power_of_two()
            && split.partitions == factor * split.start_partitions;
        let is_between_doublings = has_doubled && split.partitions < split.target_partitions;
        let level = if is_between_doublings { Level::Note } else { Level::Warning };
        findings
            .add("split-stalled", level, title, impact, remedy)
            .suggest(facts.command(&format!("ops show {}", job.id)));
    }
}

/// Reports each table at most once, because one split solves both problems.
fn advise_splits(facts: &Facts, findings: &mut Findings) {
    let tablets =
        facts.tablets.iter().filter(|tablet| tablet.healthy && !tablet.leaving).count() as u64;

    let mut large = Vec::new();
    let mut few = Vec::new();
    for table in facts.tables.iter().filter_map(|row| Candidate::new(facts, row)) {
        if table.largest_bytes > LARGE_PARTITION_BYTES {
            let largest = size(table.largest_bytes);
            large.push((format!("{} (up to {largest})", table.name), table));
        } else if table.partitions < tablets && table.total_bytes >= MIN_SPREAD_TABLE_BYTES {
            let partitions = pluralize(table.partitions, "partition", "partitions");
            few.push((format!("{} ({partitions})", table.name), table));
        }
    }

    for (tables, row, problem, impact) in [
        (
            large,
            "large-partitions",
            "partitions that are too large to move quickly",
            "Rebuilding or moving one replica takes several minutes or more.",
        ),
        (
            few,
            "few-partitions",
            "fewer partitions than the cluster has tablets",
            "Some tablets lead no partition of such a table, so its load is spread unevenly.",
        ),
    ] {
        let (descriptions, tables): (Vec<String>, Vec<Candidate>) = tables.into_iter().unzip();
        if tables.is_empty() {
            continue;
        }

        let title = summarize(&descriptions, "table has", "tables have", problem);
        let remedy = "split the table, unless a few keys hold most of its rows; this cannot be undone, so preview it";
        let finding = findings.add(row, Level::Note, title, impact, remedy);
        for table in tables.iter().take(MAX_LISTED_NAMES) {
            let name = quoted(&table.name);
            let count = table.advised_count(tablets);
            finding.suggest(
                facts.command(&format!("table split {name} --partitions {count} --dry-run")),
            );
        }
    }
}
