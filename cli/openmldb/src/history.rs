//! Finds the replica of a partition that has the latest history.
//!
//! Replicas cannot be ordered by term, because terms can decrease within a log: a restarted leader uses the term in its
//! `table_meta.txt`, and building an index appends entries with old terms. The entries themselves are therefore
//! compared.

use crate::files::ReplicaFiles;
use crate::replica::ReplicaSummary;

/// How far back the comparison searches for an entry that both replicas have.
const MAX_UNKNOWN_ENTRIES: usize = 64;

/// A replica that is not imported, although it differs from the one that is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedReplica {
    /// A message that names the replica and how it differs.
    pub text: String,
    /// Whether the replica has entries of its own that the cluster is not known to have discarded.
    pub is_ambiguous: bool,
}

/// How the histories of two replicas relate.
struct Comparison {
    first_is_later: bool,
    /// The first log index at which they have different entries.
    diverges_at: Option<u64>,
    is_ambiguous: bool,
}

/// Returns the position of the latest replica in `among`. The first one wins a tie.
pub(crate) fn latest_replica(
    copies: &[ReplicaSummary],
    among: impl Iterator<Item = usize>,
) -> Option<usize> {
    among.reduce(
        |best, at| if compare(&copies[best], &copies[at]).first_is_later { best } else { at },
    )
}

/// Describes the replicas whose logs end differently from the latest one.
pub(crate) fn skipped_replicas(
    copies: &[ReplicaSummary],
    latest: &ReplicaSummary,
) -> Vec<SkippedReplica> {
    let describe = |other: &ReplicaSummary| {
        let Comparison { diverges_at, is_ambiguous, .. } = compare(latest, other);
        let (pid, dir, read) = (other.pid, other.dir.display(), latest.dir.display());
        let how = match diverges_at {
            None if other.last == latest.last => return None,
            None => {
                format!("it ends with entry {}, and {read} with entry {}", other.last, latest.last)
            }
            Some(first) if is_ambiguous => format!(
                "its entries {first} to {} differ from those in {read}, and may be missing. To import that copy instead, name only its directory",
                other.last
            ),
            Some(first) => format!(
                "its entries {first} to {} were replaced by a later leader in {read}",
                other.last
            ),
        };
        Some(SkippedReplica {
            text: format!("partition {pid}: {dir} is passed over: {how}"),
            is_ambiguous,
        })
    };
    copies.iter().filter(|other| other.dir != latest.dir).filter_map(describe).collect()
}

fn compare(first: &ReplicaSummary, second: &ReplicaSummary) -> Comparison {
    let files = [first, second].map(|copy| ReplicaFiles::find(&copy.dir, copy.pid));
    let both = |index| files[0].entry_at(index).zip(files[1].entry_at(index));
    // An entry that only a snapshot covers counts as shared.
    let differs = |index| index > 0 && both(index).is_some_and(|(one, other)| one != other);
    let end = first.last.min(second.last);
    // A snapshot omits deletions and expired rows, so the last entries of a replica may be unknown.
    let comparable = (1..=end).rev().take(MAX_UNKNOWN_ENTRIES).find(|index| both(*index).is_some());
    let Some(mut diverged) = comparable.filter(|index| differs(*index)) else {
        // A snapshot with a later term than the other replica's entries proves an election that the other replica
        // missed.
        let has_later_snapshot = |one: usize, other: &ReplicaSummary| {
            files[one].manifest.as_ref().is_some_and(|manifest| {
                comparable < Some(manifest.offset)
                    && files[1 - one]
                        .entry_at(manifest.offset)
                        .is_some_and(|entry| manifest.term > entry.term.max(other.term))
            })
        };
        let (first_was_elected, second_was_elected) =
            (has_later_snapshot(0, second), has_later_snapshot(1, first));
        let is_ambiguous = first_was_elected != second_was_elected;
        return Comparison {
            first_is_later: if is_ambiguous {
                first_was_elected
            } else {
                first.last >= second.last
            },
            diverges_at: is_ambiguous.then(|| comparable.map_or(end, |shared| shared + 1)),
            is_ambiguous,
        };
    };
    // Diverged tails are short, so the search gallops backwards before it bisects.
    let mut step = 1;
    while differs(diverged.saturating_sub(step)) {
        (diverged, step) = (diverged - step, step * 2);
    }
    let mut shared = diverged.saturating_sub(step);
    while shared + 1 < diverged {
        let middle = shared.midpoint(diverged);
        if differs(middle) { diverged = middle } else { shared = middle }
    }
    let terms = both(diverged).map_or([0; 2], |(one, other)| [one.term, other.term]);
    let before = files.iter().find_map(|files| files.entry_at(shared)).map(|entry| entry.term);
    // A new term indicates an election or a restart. The other replica then holds the unreplicated tail of the previous
    // leader.
    let rank = |term: u64, copy: &ReplicaSummary| (Some(term) != before, term, copy.last);
    let first_is_later = rank(terms[0], first) >= rank(terms[1], second);
    let (later, earlier, loser) =
        if first_is_later { (terms[0], terms[1], second) } else { (terms[1], terms[0], first) };
    let is_election =
        later > earlier && before.is_none_or(|before| earlier == before) && loser.term == earlier;
    Comparison { first_is_later, diverges_at: Some(diverged), is_ambiguous: !is_election }
}
