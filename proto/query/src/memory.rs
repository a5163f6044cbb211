//! The memory limit of an aggregate query.

use stela_types::code::{Code, Refusal};

/// The limit for the partial aggregates of a query and the result rows that are computed from them.
const MAX_QUERY_BYTES: usize = 64 << 20;

/// Rejects a query that needs more memory than the limit.
pub(crate) fn check_memory(bytes: usize) -> Result<(), Refusal> {
    if bytes <= MAX_QUERY_BYTES {
        return Ok(());
    }
    let text = format!(
        "the answer needs more than {} MiB: choose longer buckets, a shorter range or fewer aggregates",
        MAX_QUERY_BYTES >> 20
    );
    Err(Refusal::new(Code::TooLarge, text))
}
