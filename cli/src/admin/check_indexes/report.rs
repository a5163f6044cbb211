//! Counts the results of a check, and formats them.

use std::collections::BTreeMap;

use super::entries::Indexes;
use super::gaps::Gap;
use super::verdict::Verdict;
use crate::print::{Answer, Cell, Table};

const COLUMNS: [&str; 6] = ["index", "rows", "missing", "undecided", "deleted", "repaired"];

/// The results of a check so far.
pub(super) struct Report {
    indexes: BTreeMap<u32, IndexCounts>,
    /// The first gap with each verdict in each index, as the place where its row can be read.
    examples: BTreeMap<(u32, Verdict), String>,
    /// The name of the index that is being backfilled, which cannot be read.
    backfilling: Option<String>,
}

#[derive(Default)]
struct IndexCounts {
    name: String,
    rows: u64,
    missing: u64,
    undecided: u64,
    deleted: u64,
    repaired: u64,
}

impl Report {
    pub(super) fn new(indexes: &Indexes) -> Self {
        let counts = |index| {
            let name = indexes.definition(index).name.clone();
            (index, IndexCounts { name, ..IndexCounts::default() })
        };
        Self {
            indexes: indexes.readable().map(counts).collect(),
            examples: BTreeMap::new(),
            backfilling: indexes.table.schema().filling().map(|(_, index)| index.name.clone()),
        }
    }

    pub(super) fn count_rows(&mut self, index: u32, rows: usize) {
        self.indexes.entry(index).or_default().rows += rows as u64;
    }

    pub(super) fn count_repair(&mut self, gap: &Gap) {
        self.indexes.entry(gap.absent.index).or_default().repaired += 1;
    }

    /// Counts a gap that is left as it is.
    pub(super) fn count_gap(&mut self, gap: &Gap, verdict: Verdict) {
        let counts = self.indexes.entry(gap.absent.index).or_default();
        match verdict {
            Verdict::Missing => counts.missing += 1,
            Verdict::Deleted => counts.deleted += 1,
            _ => counts.undecided += 1,
        }

        self.examples.entry((gap.absent.index, verdict)).or_insert_with(|| {
            let key = String::from_utf8_lossy(&gap.present.key);
            let time = gap.present.time.unwrap_or(0);
            format!("key {key:?} at {time} in index {}", self.indexes[&gap.present.index].name)
        });
    }

    /// Returns the counts, with the cause and the remedy of each kind of gap.
    pub(super) fn answer(&self) -> Answer {
        let mut table = Table::new(&COLUMNS);
        for counts in self.indexes.values() {
            let numbers =
                [counts.rows, counts.missing, counts.undecided, counts.deleted, counts.repaired];
            table.push(
                std::iter::once(Cell::text(&counts.name))
                    .chain(numbers.map(Cell::number))
                    .collect(),
            );
        }

        let mut causes = Vec::new();
        for ((index, verdict), example) in &self.examples {
            let name = &self.indexes[index].name;
            causes.push(format!(
                "index {name} lacks rows such as {example}: {}",
                explanation(*verdict)
            ));
        }
        if let Some(name) = &self.backfilling {
            causes.push(format!(
                "index {name} was not checked: repeat the command after its backfill"
            ));
        }

        Answer { causes, ..Answer::table(table) }
    }

    /// Returns whether every index is known to have all the rows that it should.
    pub(super) fn is_complete(&self) -> bool {
        self.backfilling.is_none()
            && self.indexes.values().all(|counts| counts.missing + counts.undecided == 0)
    }
}

fn explanation(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Missing => "it never received them; --repair writes them",
        Verdict::Deleted => {
            "they were deleted or have expired there, and are not written again; if a deletion was meant for all indexes, repeat it through the index that still has them"
        }
        Verdict::LogTrimmed => {
            "its log no longer shows whether they were lost or deleted; repeat any recent deletions, and then write the rest with --repair --include-undecided"
        }
        Verdict::DeletedElsewhere => {
            "another index has deleted them; repeat that deletion, or write them with --repair --include-undecided"
        }
        Verdict::PossiblyDeleted => {
            "it has a deletion of their key that may be newer; delete the unwanted rows through the index that still has them, and then write the rest with --repair --include-undecided"
        }
        Verdict::PossiblyRewritten => {
            "it has deleted them, but they may have been put again since; delete the unwanted rows through the index that still has them, and then write the rest with --repair --include-undecided"
        }
        Verdict::WouldEvict => {
            "it never received them, and its TTL keeps other rows with the same time, which may be newer; --repair --include-undecided writes them and evicts those"
        }
        Verdict::PossiblyEvicted => {
            "its TTL keeps other rows with the same time, and its log no longer shows which are newer; if it has the outdated ones, put the current rows again"
        }
        Verdict::TimeUnknown => {
            "no other index has the time of their put, so they cannot be repaired; unless they have expired, delete them and put them again"
        }
    }
}
