//! Tells a lost write from a deletion.
//!
//! Both leave a row in only some indexes, so the evidence is the log of the partition that lacks the row. If the log
//! has the row's put, the index has dropped the row since. If the log is complete and has neither such a put nor a
//! delete that selects the row, the row never arrived. The logs of two partitions have no common order, so the other
//! cases stay undecided.

use std::collections::HashSet;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _};

use super::entries::{Entry, Indexes, MAX_CONCURRENT_READS};
use super::gaps::Gap;
use crate::admin::row_history::{self, History};

/// The reason why an index lacks a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Verdict {
    /// The index never received the row.
    Missing,
    /// The index had the row, which was then deleted or expired under an earlier TTL.
    Deleted,
    /// The retained log has no put of the row, but the trimmed part may have had one.
    LogTrimmed,
    /// The row was deleted from a third index, and that deletion may have been meant for all of them.
    DeletedElsewhere,
    /// The index orders rows by the time of their put, which no other index has stored.
    TimeUnknown,
    /// The log has no put of the row, but has a delete that selects it and may be newer.
    PossiblyDeleted,
    /// The index has dropped the row, but may have missed a later put of it.
    PossiblyRewritten,
    /// The index never received the row, and its TTL would evict another one with the same time, which may be newer.
    WouldEvict,
    /// The trimmed log does not show whether the row was lost, or evicted by another one with the same time.
    PossiblyEvicted,
}

/// Returns the verdict for each gap, or `None` if the TTL explains it.
pub(super) async fn decide(indexes: &Indexes, gaps: &[Gap]) -> Result<Vec<Option<Verdict>>> {
    let entries = gaps.iter().flat_map(|gap| [gap.absent.clone(), gap.present.clone()]).collect();
    let histories = row_history::read(&indexes.client, &indexes.table, entries, None).await?;

    // A row is tied if it competes with rows of the same time for the last position that the TTL keeps.
    let checks = futures::stream::iter(gaps).map(|gap| indexes.may_have_expired(&gap.absent));
    let ties: Vec<bool> = checks.buffered(MAX_CONCURRENT_READS).try_collect().await?;

    // One gap can be evidence about another. A slot is a key and time in one index. `disputed` has the slots that hold
    // a row which lost a tie in another index, and `deleted` has the rows that some index may have deleted.
    let slot = |entry: &Entry| (entry.index, entry.key.clone(), entry.time);
    let mut disputed = HashSet::new();
    let mut deleted = HashSet::new();
    for (gap, &is_tied) in gaps.iter().zip(&ties) {
        let absent = histories[&gap.absent];
        if is_tied {
            disputed.insert(slot(&gap.present));
        }
        if absent.has_delete || (absent.puts > 0 && !is_tied) {
            deleted.insert(&gap.present);
        }
    }

    let verdict = |(gap, is_tied): (&Gap, bool)| {
        let absent = histories[&gap.absent];
        let present = histories[&gap.present];
        if is_tied {
            return decide_tie(absent, present, disputed.contains(&slot(&gap.absent)));
        }

        Some(match decide_by_logs(absent, present) {
            Verdict::Deleted => Verdict::Deleted,
            _ if gap.absent.time.is_none() => Verdict::TimeUnknown,
            Verdict::Missing | Verdict::LogTrimmed if deleted.contains(&gap.present) => {
                Verdict::DeletedElsewhere
            }
            verdict => verdict,
        })
    };
    Ok(gaps.iter().zip(ties).map(verdict).collect())
}

/// Compares a row's history in the index that lacks it with its history in the index that has it.
fn decide_by_logs(absent: History, present: History) -> Verdict {
    // The row may have been put again if the other index has logged more puts. The same holds if it has the row despite
    // a delete for all indexes, and its trimmed log could hide the later put.
    let may_lack_a_put =
        present.puts > absent.puts || (absent.has_delete_everywhere && !present.is_complete);
    match absent.puts {
        0 if absent.has_delete => Verdict::PossiblyDeleted,
        0 if absent.is_complete => Verdict::Missing,
        0 => Verdict::LogTrimmed,
        _ if may_lack_a_put => Verdict::PossiblyRewritten,
        _ => Verdict::Deleted,
    }
}

/// Decides about a tied row. `is_disputed` means that the row which the index keeps instead has lost a tie elsewhere.
fn decide_tie(absent: History, present: History, is_disputed: bool) -> Option<Verdict> {
    let may_lack_a_put = present.puts > absent.puts;
    if absent.is_complete {
        return (may_lack_a_put || absent.puts == 0).then_some(Verdict::WouldEvict);
    }

    // Healthy tables have ties too, so a trimmed log alone is no reason to report one.
    (may_lack_a_put || (is_disputed && absent.puts == 0)).then_some(Verdict::PossiblyEvicted)
}
