//! Decides which runs of an index to merge. The policy is size-tiered, and merges only neighbors, so that rows with
//! equal times keep their order without sequence numbers.
//!
//! In order of priority, a merge
//! 1. reduces the number of runs to the limit, at the lowest cost per run that it eliminates;
//! 2. joins at least four runs into one that is at least three times as large as any of them, so that each row is
//!    rewritten a logarithmic number of times;
//! 3. rewrites a run of which a third is dead, unless its rows are about to expire anyway;
//! 4. joins the small runs of an index that is no longer written to.

use std::ops::{Range, RangeInclusive};

const MIN_TIER_RUNS: usize = 4;
const MIN_TIER_GROWTH: u64 = 3;
/// The limit on the inputs of one merge, each of which needs a reader.
const MAX_MERGED_RUNS: usize = 32;
/// The dead share from which a run is rewritten.
pub const MAX_DEAD_SHARE: f64 = 1.0 / 3.0;
/// The runs of an idle index are joined up to this total size, if the largest grows by at least an eighth.
const MAX_IDLE_MERGE_BYTES: u64 = 32 << 20;
/// A requested merge joins runs up to this total size.
const MAX_REQUESTED_MERGE_BYTES: u64 = 4 << 30;

/// What the policy knows about a run.
#[derive(Clone, Debug)]
pub struct RunStats {
    /// The size of the file.
    pub bytes: u64,
    /// The share of the run that is dead, from 0 to 1.
    pub dead_share: f64,
    /// The times of its oldest and newest row.
    pub times: RangeInclusive<u64>,
    /// Whether another merge is reading the run.
    pub is_busy: bool,
}

impl RunStats {
    fn live_bytes(&self) -> u64 {
        ((self.bytes as f64 * (1.0 - self.dead_share)) as u64).max(1)
    }
}

/// The circumstances of a decision.
#[derive(Clone, Debug)]
pub struct MergeRules {
    /// The number of runs above which a merge is required.
    pub max_runs: usize,
    /// The free disk space, which even a required merge must fit into.
    pub spare_bytes: u64,
    /// The limit on the live bytes of a merge that is neither required nor frees space.
    pub max_bytes: u64,
    /// The limit on the live bytes of a run that is rewritten to free space.
    pub max_rewrite_bytes: u64,
    /// Whether the budget for write amplification permits merges that neither are required nor free space.
    pub has_budget: bool,
    /// Whether the index has no rows outside its runs.
    pub is_idle: bool,
    /// For an index whose rows expire by age, the range of times that are retained now. Runs are then kept to an eighth
    /// of its length, so that they expire as a whole and need not be rewritten.
    pub retained_times: Option<Range<u64>>,
}

/// A decision to merge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Merge {
    /// The positions of the runs.
    pub runs: Range<usize>,
    /// Whether the index has too many runs.
    pub is_required: bool,
}

/// Neighboring runs that could be merged.
struct Candidate {
    runs: Range<usize>,
    /// The live bytes of all these runs.
    bytes: u64,
    /// The live bytes of the largest one.
    largest: u64,
    /// The time between their oldest and their newest row.
    time_span: u64,
}

/// Yields every sequence of at most [`MAX_MERGED_RUNS`] neighboring runs of which none is busy.
fn candidates(runs: &[RunStats]) -> impl Iterator<Item = Candidate> {
    (0..runs.len()).flat_map(move |start| {
        let mut bytes = 0;
        let mut largest = 0;
        let mut oldest = u64::MAX;
        let mut newest = 0;

        let free = runs[start..].iter().take(MAX_MERGED_RUNS).take_while(|run| !run.is_busy);
        free.zip(start + 1..).map(move |(run, end)| {
            bytes += run.live_bytes();
            largest = largest.max(run.live_bytes());
            oldest = oldest.min(*run.times.start());
            newest = newest.max(*run.times.end());
            Candidate { runs: start..end, bytes, largest, time_span: newest.saturating_sub(oldest) }
        })
    })
}

/// Chooses the next merge among the runs of an index, which are ordered newest first.
#[must_use]
pub fn choose_merge(runs: &[RunStats], rules: &MergeRules) -> Option<Merge> {
    // A required merge ignores the write budget, but must still fit on the disk.
    let cost_per_run = |candidate: &Candidate| candidate.bytes / (candidate.runs.len() as u64 - 1);
    if runs.len() > rules.max_runs
        && let Some(candidate) = candidates(runs)
            .filter(|candidate| candidate.runs.len() > 1 && candidate.bytes <= rules.spare_bytes)
            .min_by_key(cost_per_run)
    {
        return Some(Merge { runs: candidate.runs, is_required: true });
    }

    // Optional merges keep the time span of a run short, so that it can expire as a whole.
    let retained = rules.retained_times.as_ref();
    let max_span = retained.map_or(u64::MAX, |times| times.end.saturating_sub(times.start) / 8);
    let optional = || {
        candidates(runs).filter(|candidate| {
            rules.has_budget
                && candidate.bytes <= rules.max_bytes
                && candidate.time_span <= max_span
        })
    };

    let is_tier = |candidate: &Candidate| {
        candidate.runs.len() >= MIN_TIER_RUNS
            && candidate.bytes >= MIN_TIER_GROWTH * candidate.largest
    };
    if let Some(tier) = optional().filter(is_tier).min_by_key(cost_per_run) {
        return Some(Merge { runs: tier.runs, is_required: false });
    }

    // A rewrite frees space, so it needs no budget, but it is wasted on rows that are about to expire.
    // A run expires soon if even its newest row is in the oldest quarter of the retained times.
    let expires_soon = |run: &RunStats| {
        retained.is_some_and(|times| *run.times.end() <= times.start.saturating_add(2 * max_span))
    };
    let has_garbage = |run: &RunStats| {
        run.dead_share >= MAX_DEAD_SHARE
            && run.live_bytes() <= rules.max_rewrite_bytes
            && !run.is_busy
            && !expires_soon(run)
    };
    if let Some(index) = runs.iter().position(has_garbage) {
        return Some(Merge { runs: index..index + 1, is_required: false });
    }

    let is_idle_merge = |candidate: &Candidate| {
        rules.is_idle
            && candidate.bytes <= MAX_IDLE_MERGE_BYTES
            && candidate.bytes - candidate.largest > candidate.largest / 8
    };
    let longest = optional().filter(is_idle_merge).max_by_key(|candidate| candidate.runs.len())?;
    Some(Merge { runs: longest.runs, is_required: false })
}

/// Chooses the next merge that an operator has requested: as many neighboring runs as fit into `spare_bytes`, or else
/// one that has dead rows.
#[must_use]
pub fn choose_requested_merge(runs: &[RunStats], spare_bytes: u64) -> Option<Range<usize>> {
    let is_useful = |candidate: &Candidate| match candidate.runs.len() {
        1 => runs[candidate.runs.start].dead_share > 0.0,
        _ => candidate.bytes <= MAX_REQUESTED_MERGE_BYTES,
    };
    let useful =
        candidates(runs).filter(|candidate| candidate.bytes <= spare_bytes && is_useful(candidate));
    useful.max_by_key(|candidate| candidate.runs.len()).map(|candidate| candidate.runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RULES: MergeRules = MergeRules {
        max_runs: 16,
        spare_bytes: u64::MAX,
        max_bytes: u64::MAX,
        max_rewrite_bytes: u64::MAX,
        has_budget: true,
        is_idle: false,
        retained_times: None,
    };

    fn run(bytes: u64, times: RangeInclusive<u64>) -> RunStats {
        RunStats { bytes, dead_share: 0.0, times, is_busy: false }
    }

    /// Flushes a run per time unit and performs every merge. Returns the most runs that remained after a flush, and the
    /// bytes that merges wrote per flushed byte.
    fn simulate(
        flushes: u64,
        size: impl Fn(u64) -> u64,
        rules: impl Fn(u64) -> MergeRules,
    ) -> (usize, f64) {
        let mut runs = Vec::<RunStats>::new();
        let mut most = 0;
        let mut written = 0;

        for now in 0..flushes {
            let rules = rules(now);
            runs.insert(0, run(size(now), now..=now));
            runs.retain(|run| {
                rules.retained_times.as_ref().is_none_or(|t| *run.times.end() >= t.start)
            });

            while let Some(merge) = choose_merge(&runs, &rules) {
                let inputs = &runs[merge.runs.clone()];
                let times = *inputs[inputs.len() - 1].times.start()..=*inputs[0].times.end();
                let merged = run(inputs.iter().map(|run| run.bytes).sum(), times);
                written += merged.bytes;
                runs.splice(merge.runs, [merged]);
            }
            most = most.max(runs.len());
        }
        (most, written as f64 / (0..flushes).map(size).sum::<u64>() as f64)
    }

    #[test]
    fn runs_and_rewrites_grow_logarithmically() {
        let (most, rewrites) = simulate(4096, |_| MIB, |_| RULES);
        assert!(most <= RULES.max_runs && rewrites <= 7.0, "{most} runs, {rewrites} rewrites");
        let uneven = |n: u64| MIB + n.wrapping_mul(0x9e37_79b9) % (4 * MIB);
        let (most, rewrites) = simulate(4096, uneven, |_| RULES);
        assert!(most <= RULES.max_runs && rewrites <= 8.0, "{most} runs, {rewrites} rewrites");
    }

    #[test]
    fn the_number_of_runs_is_bounded_without_a_budget() {
        let (most, rewrites) =
            simulate(1024, |_| MIB, |_| MergeRules { has_budget: false, ..RULES });
        assert!(most == RULES.max_runs && rewrites <= 7.0, "{most} runs, {rewrites} rewrites");
    }

    #[test]
    fn expiring_rows_are_not_rewritten_into_long_runs() {
        let retaining = |now: u64| MergeRules {
            retained_times: Some(now.saturating_sub(40)..now.max(40)),
            ..RULES
        };
        let (most, rewrites) = simulate(2000, |_| MIB, retaining);
        assert!(most <= RULES.max_runs && rewrites <= 1.01, "{most} runs, {rewrites} rewrites");
    }

    #[test]
    fn a_third_of_dead_rows_is_rewritten_unless_the_rest_expires_soon() {
        let runs = [run(MIB, 900..=1000), RunStats { dead_share: 0.4, ..run(100 * MIB, 0..=100) }];
        let rules = MergeRules { has_budget: false, ..RULES };
        assert_eq!(choose_merge(&runs, &rules).map(|merge| merge.runs), Some(1..2));
        assert_eq!(
            choose_merge(&runs, &MergeRules { retained_times: Some(40..1000), ..rules }),
            None
        );
    }

    #[test]
    fn a_requested_merge_takes_the_most_runs_that_fit_and_skips_a_lone_clean_run() {
        let with_dead_rows = RunStats { dead_share: 0.01, ..run(100 * MIB, 0..=0) };
        let runs = [run(MIB, 2..=2), run(MIB, 1..=1), with_dead_rows];

        assert_eq!(choose_requested_merge(&runs, u64::MAX), Some(0..3));
        assert_eq!(choose_requested_merge(&runs, 10 * MIB), Some(0..2));
        assert_eq!(choose_requested_merge(&runs[2..], u64::MAX), Some(0..1));
        assert_eq!(choose_requested_merge(&runs[..1], u64::MAX), None);
    }

    #[test]
    fn small_runs_are_joined_when_idle_and_busy_runs_never() {
        let mut runs = [run(MIB, 2..=2), run(3 * MIB, 1..=1), run(100 * MIB, 0..=0)];
        let idle = MergeRules { is_idle: true, ..RULES };
        assert_eq!(choose_merge(&runs, &RULES), None);
        assert_eq!(choose_merge(&runs, &idle).map(|merge| merge.runs), Some(0..2));
        runs[1].is_busy = true;
        assert_eq!(choose_merge(&runs, &MergeRules { max_runs: 1, ..idle }), None);
    }
}
