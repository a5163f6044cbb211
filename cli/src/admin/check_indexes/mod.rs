//! `stela table check-indexes`: finds the rows that only some of a table's indexes have, and completes them.
//!
//! An *entry* is the copy of a row in one index. A *gap* is an entry that one index lacks although another has the row.
//!
//! 1. [`gaps`] looks up each page of each index in the other indexes.
//! 2. The gaps are collected into batches. Each batch waits for writes in progress, and is then looked up again.
//! 3. [`verdict`] consults the log of each index that lacks a row, to tell a lost write from a deletion.
//! 4. [`repair`] writes the lost entries, and [`report`] counts the results.
//!
//! Invariant: the command holds one batch and one page of rows at a time, whatever the size of the table.

mod entries;
mod gaps;
mod repair;
mod report;
mod verdict;

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::time::Instant;

use self::entries::{Entry, Indexes};
use self::gaps::Gap;
use self::report::Report;
use self::verdict::Verdict;
use super::table::ExplicitTarget;
use super::{Cluster, with_prefix};
use crate::print::Answer;

/// The approximate memory of the gaps that are resolved together.
const MAX_BATCH_BYTES: usize = 64 << 20;
/// The delay before gaps are first looked up again. Most writes in progress have finished by then.
const FIRST_RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The factor by which the total wait grows with each further lookup.
const RECHECK_BACKOFF_FACTOR: u32 = 6;

/// The arguments of `stela table check-indexes`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    target: ExplicitTarget,
    /// Write each missing row to the indexes that lack it
    #[arg(long)]
    repair: bool,
    /// Also write the rows that may have been deleted from an index instead of lost
    #[arg(long, requires = "repair")]
    include_undecided: bool,
    /// Seconds to wait for writes in progress; at least the writers' timeout (default: 30 with --repair, otherwise 2)
    #[arg(long, value_name = "S")]
    settle: Option<u16>,
    #[command(flatten)]
    cluster: Cluster,
}

impl Args {
    /// Returns how long a gap must last. A put that arrives after its row was repaired would store a duplicate, so a
    /// repair outwaits the default timeouts of all clients.
    fn settle_time(&self) -> Duration {
        let default = if self.repair { 30 } else { 2 };
        Duration::from_secs(self.settle.unwrap_or(default).into())
    }
}

/// Checks a table. The exit status is an error unless every index is known to be complete afterwards.
pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let name = &args.target.table;
    let client = args.cluster.connect().await?;
    let (db, table) = args.target.resolve(&client).await?;
    let table = client.table(db, table).await.map_err(with_prefix(name))?;

    // A table with `replace=time` has a single index or a single partition, so its rows change atomically.
    let schema = table.schema();
    if schema.live_indexes().count() < 2 || !schema.options.replace.is_nothing() {
        let text =
            format!("{name} stores each row in one partition, so its indexes cannot differ.");
        return args.cluster.print_answer(&Answer::done(text));
    }
    ensure!(
        schema.has_schema(),
        "cannot check {name}: it has no columns, so the keys of a row in its other indexes are unknown"
    );

    let listing =
        client.admin().show_table(db, table.name(), false).await.map_err(with_prefix(name))?;
    ensure!(
        listing.tables.iter().all(|row| row.complete_until.is_none()),
        "cannot check {name} on a standby, whose partitions lag independently: run the command on the primary"
    );

    let report = check(&Indexes::new(client, table), args).await;
    let report = report
        .with_context(|| format!("the check of {name} did not finish, and can be repeated"))?;

    let answer = report.answer();
    args.cluster.print_answer(&answer)?;
    for cause in &answer.causes {
        crate::eprint_error(cause);
    }
    Ok(if report.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Compares every index with the others.
async fn check(indexes: &Indexes, args: &Args) -> Result<Report> {
    let mut report = Report::new(indexes);
    let mut batch = Vec::new();
    let mut batch_bytes = 0;

    for index in indexes.readable() {
        for pid in 0..indexes.table.schema().partition_num {
            let mut next = Some(Bytes::new());
            while let Some(cursor) = next {
                let page = indexes.client.traverse(&indexes.table, pid, index, 0, cursor).await?;
                next = page.next;
                let entry = |(key, time, value)| Entry { index, key, time: Some(time), value };
                let rows: Vec<Entry> = page.rows.into_iter().map(entry).collect();
                report.count_rows(index, rows.len());

                let gaps = gaps::find(indexes, &rows).await?;
                batch_bytes += gaps.iter().map(Gap::memory).sum::<usize>();
                batch.extend(gaps);
                if batch_bytes >= MAX_BATCH_BYTES {
                    resolve(indexes, std::mem::take(&mut batch), args, &mut report).await?;
                    batch_bytes = 0;
                }
            }
        }
    }

    resolve(indexes, batch, args, &mut report).await?;
    Ok(report)
}

/// Decides the cause of each gap that outlasts the writes in progress, and repairs it if that is requested.
async fn resolve(
    indexes: &Indexes,
    mut gaps: Vec<Gap>,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    // Identical rows are written once, so they must be counted once.
    let mut seen = HashSet::new();
    gaps.retain(|gap| seen.insert(gap.absent.clone()));
    drop(seen);

    let gaps = settle(indexes, gaps, args.settle_time()).await?;
    let verdicts = verdict::decide(indexes, &gaps).await?;

    let mut repairs = Vec::new();
    for (gap, verdict) in gaps.into_iter().zip(verdicts) {
        let Some(verdict) = verdict else { continue };
        let is_selected = match verdict {
            Verdict::Missing => args.repair,
            Verdict::LogTrimmed
            | Verdict::DeletedElsewhere
            | Verdict::PossiblyDeleted
            | Verdict::PossiblyRewritten
            | Verdict::WouldEvict => args.include_undecided,
            Verdict::Deleted | Verdict::TimeUnknown | Verdict::PossiblyEvicted => false,
        };
        if is_selected {
            repairs.push(gap);
        } else {
            report.count_gap(&gap, verdict);
        }
    }

    for gap in repair::fill(indexes, repairs).await? {
        report.count_repair(&gap);
    }
    Ok(())
}

/// Returns the gaps that still exist after `duration`. No server knows of a put that a client is still retrying, so
/// only time can rule one out.
async fn settle(indexes: &Indexes, mut gaps: Vec<Gap>, duration: Duration) -> Result<Vec<Gap>> {
    let start = Instant::now();
    let mut delay = Duration::ZERO;
    while !gaps.is_empty() && delay < duration {
        delay = (delay * RECHECK_BACKOFF_FACTOR).max(FIRST_RECHECK_DELAY).min(duration);
        tokio::time::sleep_until(start + delay).await;
        gaps = gaps::recheck(indexes, gaps).await?;
    }
    Ok(gaps)
}
