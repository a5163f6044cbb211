//! Checks the keys of a watch, and finds the split at which it must also read a child (S12).
//!
//! The parent's log keeps the rows that were written before a split. A watch that follows splits therefore names the
//! keys that the partition had at its offset. Any other watch is checked like an ordinary read.

use stela_engine::entry::SplitEntry;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionId};

use super::history_gone;
use crate::replica::LocalReplica;
use crate::service::read;

/// Returns the offset from which a request follows splits, if it does.
fn followed_offset(request: &pb::ChangesRequest) -> Option<Offset> {
    request.after.filter(|_| request.follows_splits).map(Offset)
}

/// Checks that the keys are valid and, unless the request follows splits, that they are in the partition now.
pub(super) fn check_current_keys(
    request: &pb::ChangesRequest,
    replica: &LocalReplica,
) -> Result<(), Refusal> {
    if followed_offset(request).is_some() {
        let Some(index) = replica.store.table().indexes.get(request.index as usize) else {
            return Ok(());
        };
        for key in &request.keys {
            index.check_key(key)?;
        }
        return Ok(());
    }

    let target = request.target.unwrap_or_default();
    let outcome = match &request.keys[..] {
        [] => replica.check_key_space(target),
        keys => {
            keys.iter().try_for_each(|key| read::check_key(replica, target, request.index, key))
        }
    };
    outcome.map_err(|error| with_known_code(request, error))
}

/// Replaces `PartitionSplit` for a client before version 0.5, whose watch would report any unknown code as an outdated
/// tablet.
fn with_known_code(request: &pb::ChangesRequest, error: Refusal) -> Refusal {
    let knows_splits =
        request.follows_splits || request.target.unwrap_or_default().partition_num != 0;
    if knows_splits || error.code != Code::PartitionSplit {
        return error;
    }
    Refusal::new(Code::WrongPartition, error.text)
}

/// Returns the first applied split after the request's offset that moves a watched key. It fails if one of them had
/// already moved at that offset, because its later rows would be missed.
pub(super) fn next_watched(
    request: &pb::ChangesRequest,
    replica: &LocalReplica,
) -> Result<Option<SplitEntry>, Refusal> {
    let Some(after) = followed_offset(request) else { return Ok(None) };
    let pid = PartitionId(request.target.unwrap_or_default().pid);
    let key_space = replica.store.key_space_at(pid, after);

    let had_keys = match &request.keys[..] {
        [] => key_space.modulus <= request.modulus,
        keys => keys.iter().all(|key| key_space.contains(key)),
    };
    if !had_keys {
        let text = format!(
            "partition {} lacked some watched keys at offset {}: the token belongs to a watch of other keys",
            pid.0, after.0
        );
        return Err(Refusal::new(Code::InvalidParameter, text));
    }

    let moves_keys = |entry: &SplitEntry| match &request.keys[..] {
        [] => entry.parent.modulus >= request.modulus,
        keys => keys.iter().any(|key| entry.parent.child_half().contains(key)),
    };
    Ok(replica
        .store
        .splits()
        .iter()
        .copied()
        .find(|entry| entry.offset > after && moves_keys(entry)))
}

/// Returns whether the entry that follows `after` is an applied split entry.
pub(super) fn is_next_entry(replica: &LocalReplica, after: Offset) -> bool {
    replica.store.splits().iter().any(|entry| entry.offset == after.next())
}

/// Returns the position at which a watch continues in the child of a split.
pub(super) fn describe(
    entry: &SplitEntry,
    replica: &LocalReplica,
) -> Result<pb::WatchedSplit, Refusal> {
    let child = entry.child();
    let in_view = || Some(replica.core.view()?.split_point(child)?.offset);
    let split_point = entry.split_point.or_else(in_view);
    let after = split_point.ok_or_else(|| history_gone("the offset of a split is unknown"))?;
    Ok(pb::WatchedSplit { child: child.0, after: after.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_of_an_older_client_gets_a_code_that_it_knows() {
        for (follows_splits, code) in [(false, Code::WrongPartition), (true, Code::PartitionSplit)]
        {
            let request = pb::ChangesRequest { follows_splits, ..Default::default() };
            let error = with_known_code(&request, Code::PartitionSplit.into());
            assert_eq!(error, Refusal::new(code, Code::PartitionSplit.text()));
        }
    }
}
