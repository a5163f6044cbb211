//! Reads every acknowledged row back, by key, time and value.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use futures::{StreamExt as _, stream};
use stela_client::{Client, Range, ReadFrom, TableHandle};
use stela_proto::nameserver::PartitionRow;
use stela_types::route::partition_of;
use stela_types::row::Value;

use super::ledger::{DataPoint, Series};

/// The number of series that are read concurrently.
const READ_CONCURRENCY: usize = 16;

/// The replicas from which rows are read.
#[derive(Clone, Copy, Debug)]
enum ReadSource<'a> {
    /// The leader of each partition. These reads are linearizable.
    Leaders,
    /// The replica on one tablet, which may lag.
    Replica(&'a str),
}

impl<'a> ReadSource<'a> {
    fn name(self) -> &'a str {
        match self {
            Self::Leaders => "the leader",
            Self::Replica(endpoint) => endpoint,
        }
    }
}

/// The result of reading back.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct ReadBackResult {
    /// The number of acknowledged rows that were checked.
    pub(crate) rows: u64,
    /// Acknowledged rows that are missing or have another value.
    pub(crate) lost: Vec<String>,
    /// Rows that are duplicated or were never written.
    pub(crate) unexpected: Vec<String>,
    /// The reads that failed, and whose rows are therefore unchecked.
    pub(crate) failed_reads: Vec<FailedRead>,
}

/// A metric that could not be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FailedRead {
    pub(crate) pid: u32,
    /// The number of its acknowledged rows.
    pub(crate) rows: u64,
    pub(crate) error: String,
}

impl ReadBackResult {
    pub(crate) fn add(&mut self, other: Self) {
        self.rows += other.rows;
        self.lost.extend(other.lost);
        self.unexpected.extend(other.unexpected);
        self.failed_reads.extend(other.failed_reads);
    }

    /// The number of lost rows. A row that is missing at two replicas counts once.
    pub(crate) fn lost_rows(&self) -> u64 {
        let rows = self.lost.iter().map(|line| line.split(": ").next());
        rows.collect::<BTreeSet<_>>().len() as u64
    }

    /// Describes the worst problem, if there is one.
    pub(crate) fn problem(&self) -> Option<String> {
        if let Some(example) = self.lost.first() {
            return Some(format!(
                "{} acknowledged rows are lost, such as {example}",
                self.lost_rows()
            ));
        }
        if let Some(example) = self.unexpected.first() {
            return Some(format!("{} rows are wrong, such as {example}", self.unexpected.len()));
        }
        self.failed_reads.first().map(|read| read.error.clone())
    }
}

/// The rows that are read back. Writers may continue, because rows that are newer than these are ignored.
pub(crate) struct ReadBack<'a> {
    pub(crate) client: &'a Client,
    pub(crate) table: &'a TableHandle,
    pub(crate) series: BTreeMap<String, Series>,
}

impl ReadBack<'_> {
    pub(crate) async fn read_leaders(&self) -> ReadBackResult {
        self.read(|_| vec![ReadSource::Leaders]).await
    }

    /// Reads each row from every replica of its partition.
    pub(crate) async fn read_replicas(&self, partitions: &[PartitionRow]) -> ReadBackResult {
        self.read(|pid| {
            let own = partitions.iter().filter(|partition| partition.pid == pid);
            let replicas = own.flat_map(|partition| &partition.replicas);
            replicas.map(|replica| ReadSource::Replica(&replica.endpoint)).collect()
        })
        .await
    }

    async fn read<'s>(&self, sources: impl Fn(u32) -> Vec<ReadSource<'s>>) -> ReadBackResult {
        let mut reads = Vec::new();
        for (metric, series) in &self.series {
            let pid = partition_of(metric.as_bytes(), self.table.schema().partition_num).0;
            for source in sources(pid) {
                reads.push(self.read_series(pid, metric, series, source));
            }
        }

        let mut total = ReadBackResult::default();
        let mut results = stream::iter(reads).buffer_unordered(READ_CONCURRENCY);
        while let Some(result) = results.next().await {
            total.add(result);
        }
        total
    }

    async fn read_series(
        &self,
        pid: u32,
        metric: &str,
        series: &Series,
        source: ReadSource<'_>,
    ) -> ReadBackResult {
        let cause = match Box::pin(scan(self.client, self.table, metric, source)).await {
            Ok(points) => return compare_series(metric, series, &points, source),
            Err(cause) => cause,
        };

        let error = format!("partition {pid} cannot be read from {}: {cause:#}", source.name());
        let failed_read = FailedRead { pid, rows: series.acked.len() as u64, error };
        ReadBackResult { failed_reads: vec![failed_read], ..ReadBackResult::default() }
    }
}

fn compare_series(
    metric: &str,
    series: &Series,
    points: &[DataPoint],
    source: ReadSource<'_>,
) -> ReadBackResult {
    let source = source.name();
    let mut result =
        ReadBackResult { rows: series.acked.len() as u64, ..ReadBackResult::default() };

    // Rows after `until` are newer than the ledger, and cannot be judged.
    let mut stored: BTreeMap<u64, f64> = BTreeMap::new();
    for &DataPoint { time, value } in points.iter().filter(|point| point.time <= series.until) {
        if stored.insert(time, value).is_some() {
            result.unexpected.push(format!("{metric} at {time}: there twice at {source}"));
        }
    }

    // Every acknowledged row must be stored with its exact value.
    for DataPoint { time, value } in &series.acked {
        match stored.remove(time) {
            None => result.lost.push(format!("{metric} at {time}: not at {source}")),
            Some(other) if other.to_bits() != value.to_bits() => {
                result
                    .lost
                    .push(format!("{metric} at {time}: {other} at {source} and not {value}"));
            }
            Some(_) => {}
        }
    }

    // Any remaining row must come from a write with an unknown outcome.
    for (time, value) in stored {
        let is_indeterminate = series
            .indeterminate
            .iter()
            .any(|point| point.time == time && point.value.to_bits() == value.to_bits());
        if !is_indeterminate {
            result
                .unexpected
                .push(format!("{metric} at {time}: {value} at {source} was never written"));
        }
    }

    result
}

/// Returns all rows of a metric, newest first.
async fn scan(
    client: &Client,
    table: &TableHandle,
    metric: &str,
    source: ReadSource<'_>,
) -> Result<Vec<DataPoint>> {
    let mut rows = Vec::new();
    let mut range = Range::default();
    loop {
        let page = match source {
            ReadSource::Leaders => {
                client.scan(table, 0, metric.as_bytes(), range, ReadFrom::Leader).await?
            }
            ReadSource::Replica(endpoint) => {
                client.scan_at(endpoint, table, 0, metric.as_bytes(), range).await?
            }
        };
        for (time, bytes) in page.rows {
            rows.push(DataPoint { time, value: value(table, metric, time, &bytes)? });
        }

        match rows.last() {
            // Timestamps are unique, so the next page starts just before the last row's.
            Some(DataPoint { time, .. }) if !page.finished && *time > 1 => range.st = time - 1,
            _ => return Ok(rows),
        }
    }
}

/// Returns the newest row of a metric, read from its leader.
pub(crate) async fn newest(
    client: &Client,
    table: &TableHandle,
    metric: &str,
) -> Result<Option<DataPoint>> {
    match client.get(table, 0, metric.as_bytes(), 0, ReadFrom::Leader).await? {
        None => Ok(None),
        Some((time, bytes)) => {
            Ok(Some(DataPoint { time, value: value(table, metric, time, &bytes)? }))
        }
    }
}

/// Decodes the value of a stored row. Its other columns must match the key and the time under which it was found.
fn value(table: &TableHandle, metric: &str, time: u64, bytes: &[u8]) -> Result<f64> {
    match table.decode(bytes)?.as_slice() {
        [Value::Varchar(name), Value::Timestamp(ts), Value::Double(value)]
            if name == metric && u64::try_from(*ts) == Ok(time) =>
        {
            Ok(*value)
        }
        other => bail!("the row at {time} holds something else: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(pairs: &[(u64, f64)]) -> Vec<DataPoint> {
        pairs.iter().map(|&(time, value)| DataPoint { time, value }).collect()
    }

    fn series() -> Series {
        Series {
            acked: points(&[(1, 1.0), (2, 2.0), (5, 5.0)]),
            indeterminate: points(&[(3, 3.0), (4, 4.0)]),
            until: 5,
        }
    }

    fn judged(found: &[(u64, f64)]) -> ReadBackResult {
        compare_series("m", &series(), &points(found), ReadSource::Replica("a:1"))
    }

    #[test]
    fn rows_with_unknown_outcome_are_optional() {
        for found in [
            &[(5, 5.0), (2, 2.0), (1, 1.0)][..],
            &[(9, 9.0), (5, 5.0), (3, 3.0), (2, 2.0), (1, 1.0)],
        ] {
            assert_eq!(judged(found), ReadBackResult { rows: 3, ..ReadBackResult::default() });
        }
    }

    #[test]
    fn missing_or_changed_rows_are_lost() {
        let finding = judged(&[(5, 5.5), (1, 1.0)]);
        assert_eq!(finding.lost, ["m at 2: not at a:1", "m at 5: 5.5 at a:1 and not 5"]);
        assert!(finding.unexpected.is_empty());
    }

    #[test]
    fn duplicate_and_unwritten_rows_are_reported() {
        let finding = judged(&[(5, 5.0), (5, 5.0), (4, 4.5), (2, 2.0), (1, 1.0), (0, 0.5)]);
        assert!(finding.lost.is_empty());
        let report = finding.unexpected.join("\n");
        assert_eq!(finding.unexpected.len(), 3, "{report}");
        assert!(
            report.contains("at 5: there twice")
                && report.contains("at 4: 4.5")
                && report.contains("at 0: 0.5"),
            "{report}"
        );
    }
}
