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
    replicas: &[ReplicaSummary],
    among: impl Iterator<Item = usize>,
) -> Option<usize> {
    among.reduce(
        |best, i| if compare(&replicas[best], &replicas[i]).first_is_later { best } else { i },
    )
}

/// Describes the replicas whose logs end differently from the latest one.
pub(crate) fn skipped_replicas(
    replicas: &[ReplicaSummary],
    latest: &ReplicaSummary,
) -> Vec<SkippedReplica> {
    let describe = |other: &ReplicaSummary| {
        let Comparison { diverges_at, is_ambiguous, .. } = compare(latest, other);
        let pid = other.pid;
        let dir = other.dir.display();
        let latest_dir = latest.dir.display();

        let reason = match diverges_at {
            None if other.last == latest.last => return None,
            None => {
                format!(
                    "it ends with entry {}, and {latest_dir} with entry {}",
                    other.last, latest.last
                )
            }
            Some(first) if is_ambiguous => format!(
                "its entries {first} to {} differ from those in {latest_dir}, and may be missing. \
                 To import that copy instead, name only its directory",
                other.last
            ),
            Some(first) => format!(
                "its entries {first} to {} were replaced by a later leader in {latest_dir}",
                other.last
            ),
        };

        Some(SkippedReplica {
            text: format!("partition {pid}: {dir} is passed over: {reason}"),
            is_ambiguous,
        })
    };

    replicas.iter().filter(|other| other.dir != latest.dir).filter_map(describe).collect()
}

/// Determines which of two replicas has the later history, and where their logs diverge.
fn compare(first: &ReplicaSummary, second: &ReplicaSummary) -> Comparison {
    let files = [first, second].map(|replica| ReplicaFiles::find(&replica.dir, replica.pid));
    let entries_at = |index| files[0].entry_at(index).zip(files[1].entry_at(index));
    // An entry that only a snapshot covers counts as shared.
    let differs = |index| index > 0 && entries_at(index).is_some_and(|(a, b)| a != b);

    let end = first.last.min(second.last);
    // A snapshot omits deletions and expired rows, so the last entries of a replica may be unknown.
    let comparable =
        (1..=end).rev().take(MAX_UNKNOWN_ENTRIES).find(|index| entries_at(*index).is_some());
    let Some(differing) = comparable.filter(|index| differs(*index)) else {
        // No entry is known to differ, so the longer log wins, unless exactly one snapshot proves an election.
        let first_was_elected = has_later_snapshot(&files[0], &files[1], second.term, comparable);
        let second_was_elected = has_later_snapshot(&files[1], &files[0], first.term, comparable);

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

    let diverged = first_difference(differing, differs);
    let shared = diverged - 1;
    let terms = entries_at(diverged).map_or([0; 2], |(a, b)| [a.term, b.term]);
    let shared_term = files.iter().find_map(|files| files.entry_at(shared)).map(|entry| entry.term);

    // A new term indicates an election or a restart. The other replica then holds the unreplicated tail of the previous
    // leader. If that does not decide, the higher term wins, and then the longer log.
    let rank =
        |term: u64, replica: &ReplicaSummary| (Some(term) != shared_term, term, replica.last);
    let first_is_later = rank(terms[0], first) >= rank(terms[1], second);

    // Only a regular election shows that the cluster has discarded the other tail: the winner continues in a higher
    // term, while the loser's tail begins and ends in the term that they shared.
    let [later, earlier] = if first_is_later { terms } else { [terms[1], terms[0]] };
    let loser = if first_is_later { second } else { first };
    let is_election = later > earlier
        && shared_term.is_none_or(|shared_term| earlier == shared_term)
        && loser.term == earlier;
    Comparison { first_is_later, diverges_at: Some(diverged), is_ambiguous: !is_election }
}

/// Whether a replica's snapshot has a later term than the other replica's entries, which proves an election that the
/// other replica missed. Only a snapshot that ends after `last_shared`, the last entry that both have, counts.
fn has_later_snapshot(
    files: &ReplicaFiles,
    other_files: &ReplicaFiles,
    other_term: u64,
    last_shared: Option<u64>,
) -> bool {
    let Some(manifest) = &files.manifest else { return false };
    if last_shared.is_some_and(|index| index >= manifest.offset) {
        return false;
    }

    let other_entry = other_files.entry_at(manifest.offset);
    other_entry.is_some_and(|entry| manifest.term > entry.term.max(other_term))
}

/// Returns the log index at which two logs begin to differ, given that they differ at `diverged` but not at 0.
fn first_difference(mut diverged: u64, differs: impl Fn(u64) -> bool) -> u64 {
    // Diverged tails are short, so the search gallops backwards before it bisects.
    let mut step = 1;
    while differs(diverged.saturating_sub(step)) {
        diverged -= step;
        step *= 2;
    }

    let mut shared = diverged.saturating_sub(step);
    while shared + 1 < diverged {
        let middle = shared.midpoint(diverged);
        if differs(middle) { diverged = middle } else { shared = middle }
    }
    diverged
}
