//! Reads the rows of one key for all of its entities, newest first.
//!
//! An entity is evaluated once all of its rows have arrived, and rows that no other entity needs are then dropped. The
//! pass therefore holds about two windows and a page, and skips the history between entities that are far apart.

use std::time::Duration;

use stela_types::code::Refusal;

use super::evaluate::Evaluation;
use super::event_times::EventTimes;
use super::{Entities, Position, Results};
use crate::TimedRow;
use crate::features::{Fetch, Source, Step};

/// The limit for the first page of a scan. Much of a larger page could lie between two entities.
const MAX_FIRST_PAGE_ROWS: usize = 256;
/// The rows that the first page allows for each entity, in addition to those of the longest window.
const FIRST_PAGE_ROWS_PER_ENTITY: usize = 4;

/// The read that a pass needs after a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextRead {
    /// The next page of the same scan.
    Page,
    /// The scan that [`KeyPass::next_fetch`] returns, if any.
    Scan,
}

/// The state of a step of the plan for the entities that share a key. `R` is an encoded row.
pub struct KeyPass<'a, R> {
    source: &'a Source,
    step: &'a Step,
    entities: &'a Entities,
    /// The entities that have not been evaluated, oldest first.
    pending: Vec<Position>,
    /// The rows of the current scan that are still needed, newest first.
    rows: Vec<(u64, R)>,
    /// The earliest time of an entity for which a lookup has read a matching row that certainly precedes it.
    oldest_matched: Option<Duration>,
    /// The earliest time of an entity for which a lookup has found no row.
    oldest_miss: Option<u64>,
    /// The entities that would have used more rows than the last scan has found, if they are tracked.
    short_of_rows: Option<Vec<usize>>,
}

impl<'a, R: AsRef<[u8]>> KeyPass<'a, R> {
    /// Starts a pass for the entities with these numbers.
    #[must_use]
    pub fn new(
        source: &'a Source,
        step: &'a Step,
        entities: &'a Entities,
        numbers: &[usize],
    ) -> Self {
        let is_latest = matches!(step, Step::Lookup(lookup) if lookup.is_latest);
        let position = |entity: &usize| Position {
            entity: *entity,
            time: if is_latest { u64::MAX } else { source.unit.floor(entities.times[*entity]) },
            visible_rows: 0,
        };

        let mut pending: Vec<Position> = numbers.iter().map(position).collect();
        pending.sort_unstable_by_key(|position| (entities.times[position.entity], position.entity));
        Self {
            source,
            step,
            entities,
            pending,
            rows: Vec::new(),
            oldest_matched: None,
            oldest_miss: None,
            short_of_rows: None,
        }
    }

    /// Makes the pass collect the entities that are [short of rows](Self::short_of_rows).
    pub fn track_missing_rows(&mut self) {
        self.short_of_rows = Some(Vec::new());
    }

    /// Returns the entities that would have used rows before the oldest one that was found.
    #[must_use]
    pub fn short_of_rows(&self) -> &[usize] {
        self.short_of_rows.as_deref().unwrap_or_default()
    }

    /// Returns the scan that covers the remaining entities. If its newest time is `u64::MAX`, it has no upper bound.
    #[must_use]
    pub fn next_fetch(&self) -> Option<Fetch> {
        let newest = self.pending.last()?.time;
        let time = self.entities.times[self.pending.first()?.entity];
        let oldest = match self.step {
            Step::Windows(windows) => {
                windows.iter().map(|window| self.source.start(time, window.range)).min()?
            }
            Step::Lookup(lookup) => self.source.start(time, lookup.range),
        };
        Some(Fetch { newest, oldest: oldest.min(newest) })
    }

    /// Returns a filter that the tablet may apply to the scans.
    #[must_use]
    pub fn filter(&self) -> Option<&'a str> {
        match self.step {
            // An event must find its own row even if that does not match.
            Step::Lookup(lookup) if !lookup.reads_events => lookup.filter.as_deref(),
            _ => None,
        }
    }

    /// Returns the number of rows to request in the first page of a scan.
    #[must_use]
    pub fn first_page_rows(&self) -> usize {
        let rows_per_entity = match self.step {
            Step::Windows(windows) => windows
                .iter()
                .map(|window| window.stored_rows().unwrap_or(MAX_FIRST_PAGE_ROWS))
                .fold(0, usize::max),
            Step::Lookup(lookup) if lookup.is_latest => return 1,
            Step::Lookup(_) => 1,
        };
        (rows_per_entity + FIRST_PAGE_ROWS_PER_ENTITY * self.pending.len()).min(MAX_FIRST_PAGE_ROWS)
    }

    /// Adds the next page of the scan, and evaluates entities whose rows are complete.
    ///
    /// # Errors
    /// A row is malformed, or an integer sum overflows.
    pub fn add_page(
        &mut self,
        page: Vec<(u64, R)>,
        is_last: bool,
        results: &mut Results,
    ) -> Result<NextRead, Refusal> {
        self.record_matches(&page);
        if self.rows.is_empty() {
            self.rows = page;
        } else {
            self.rows.extend(page);
        }

        // Rows arrive newest first, so the entities that still wait for some are the oldest.
        let waiting =
            self.pending.partition_point(|position| !is_last && !self.has_rows_of(position));
        let unneeded_rows = match self.pending[..waiting].last() {
            Some(newest) => self.rows.partition_point(|(time, _)| *time > newest.time),
            None => self.rows.len(),
        };

        // An evaluation visits all rows, so the total cost is linear only if each one drops half of them.
        if waiting == self.pending.len() || 2 * unneeded_rows < self.rows.len() {
            return Ok(NextRead::Page);
        }

        let rows: Vec<TimedRow<'_>> =
            self.rows.iter().rev().map(|(time, row)| (*time, row.as_ref())).collect();
        let evaluation = Evaluation { source: self.source, entities: self.entities, rows: &rows };
        let misses = evaluation.run(self.step, &mut self.pending[waiting..], results)?;
        self.oldest_miss = misses.first().map(|position| position.time).or(self.oldest_miss);
        if is_last && let Some(entities) = &mut self.short_of_rows {
            *entities = evaluation.short_of_rows(self.step, &self.pending, &misses);
        }

        self.pending.truncate(waiting);
        self.rows.drain(..unneeded_rows);
        Ok(if self.rows.is_empty() { NextRead::Scan } else { NextRead::Page })
    }

    /// Returns the earliest time at which a lookup has found nothing, if its index is ordered by the arrival of rows.
    /// A later row then suggests reference data that was loaded after the events.
    #[must_use]
    pub fn miss_by_arrival_time(&self) -> Option<u64> {
        let Step::Lookup(lookup) = self.step else { return None };
        let time = self.oldest_miss?;
        let has_time_column = self.source.definition_in(&self.source.table)?.ts.is_some();
        let may_be_latest = !lookup.reads_events && lookup.range.is_none();
        (!has_time_column && may_be_latest && !lookup.is_latest).then_some(time)
    }

    /// Records the entities for which a page has a row of the lookup.
    fn record_matches(&mut self, page: &[(u64, R)]) {
        let Step::Lookup(lookup) = self.step else { return };
        let event_times = EventTimes::new(self.source, self.step, self.entities)
            .filter(|times| !times.is_by_arrival);
        let Some((time, row)) = page.iter().rfind(|(_, row)| lookup.matches(row.as_ref())) else {
            return;
        };

        let first_after_row = self.pending.partition_point(|position| {
            position.time <= *time
                || event_times
                    .as_ref()
                    .is_some_and(|times| times.of_entity(position) <= times.of_row(row.as_ref()))
        });
        let matched_time =
            self.pending.get(first_after_row).map(|position| self.entities.times[position.entity]);
        self.oldest_matched = matched_time.into_iter().chain(self.oldest_matched).min();
    }

    /// Returns whether the scan has passed all rows that an entity needs. That includes all rows with its own time.
    fn has_rows_of(&self, position: &Position) -> bool {
        let Some((oldest, _)) = self.rows.last().filter(|(oldest, _)| *oldest < position.time)
        else {
            return false;
        };
        let has_passed =
            |range| *oldest < self.source.start(self.entities.times[position.entity], range);

        match self.step {
            Step::Windows(windows) => {
                let older_rows =
                    self.rows.len() - self.rows.partition_point(|(time, _)| *time >= position.time);
                windows.iter().all(|window| {
                    has_passed(window.range)
                        || window.stored_rows().is_some_and(|rows| rows <= older_rows)
                })
            }
            Step::Lookup(lookup) => {
                let entity_time = self.entities.times[position.entity];
                has_passed(lookup.range)
                    || self.oldest_matched.is_some_and(|time| time <= entity_time)
            }
        }
    }
}
