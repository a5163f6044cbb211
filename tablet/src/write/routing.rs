//! Decides about writes that were routed before a split, or by a split that the leader has yet to apply (S9 to S11).

use stela_shard::dedup::RequestStatus;
use stela_shard::split::Misrouted;
use stela_types::code::Refusal;
use stela_types::split::KeySpace;

use super::validate::ClientWrite;
use crate::replica::LocalReplica;
use crate::replica::split::{key_space_error, misrouted_key_error};

/// Accepts a write that fits the leader's key space, or a retry that is answered without being appended.
/// `former_key_space` is the last one that had all keys of the write, if a split has moved any of them.
pub(super) fn check_routing(
    replica: &LocalReplica,
    write: &ClientWrite<'_>,
    former_key_space: Option<KeySpace>,
    status: RequestStatus,
) -> Result<(), Refusal> {
    let pid = write.key().pid;
    let table = replica.store.table();
    let routed_count = write.target.partition_num;
    if table.split.is_none() && routed_count <= table.partition_num {
        return Ok(());
    }

    let ownership = replica.ownership(pid);
    let check_retry = |error: Misrouted, needed: KeySpace| {
        let was_owned_at =
            |offset| replica.store.key_space_at(pid, offset).modulus <= needed.modulus;
        ownership.check_misrouted_write(error, status, was_owned_at)
    };

    let depends_on_key_space = match write.encoded {
        Some(encoded) => encoded.depends_on_key_space,
        None => write.request.depends_on_key_space(table),
    };
    if depends_on_key_space {
        // A caller without a count may have opened a partly split table, and is then wrong about every partition.
        let agreement = match routed_count {
            0 if ownership.table.has_split() => Err(Misrouted::CallerBehind),
            _ => ownership.check_key_space(routed_count),
        };
        let routed = ownership.table.with_count(routed_count).key_space(pid);
        let outcome = agreement.or_else(|error| check_retry(error, routed));
        outcome.map_err(|error| key_space_error(error, write.target))?;
    }

    match former_key_space {
        Some(needed) => check_retry(Misrouted::CallerBehind, needed).map_err(misrouted_key_error),
        None => Ok(()),
    }
}
