//! Encodes a client's write as the body of a log entry. A large write is encoded before it is queued.

use bytes::Bytes;
use stela_engine::format::CONDITIONAL_PUT_LEVEL;
use stela_engine::store::Store;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::point::MERGE_LEVEL;

use crate::admission::large_write::EncodedWrite;
use crate::admission::request::Request;
use crate::node::Node;

/// Validates a write against the definition of its table, and returns the body of its entry. `now` is the
/// cluster time in ms.
pub(super) fn encode(
    node: &Node,
    store: &Store,
    request: &Request,
    level: Level,
    now: u64,
) -> Result<Bytes, Refusal> {
    let format = node.config.data_format;
    match request {
        // The client learned of the new format level before this tablet did.
        _ if request.is_merge() && level < MERGE_LEVEL => Err(Code::NotServing.into()),
        Request::Put(put) => store.encode_put(put, None, format, now, level),
        Request::PutIfNewest(..) if level < CONDITIONAL_PUT_LEVEL => Err(level_too_low(level)),
        Request::PutIfNewest(put, expected) => {
            store.encode_put(put, Some(expected), format, now, level)
        }
        Request::Delete(delete) => store.encode_delete(delete, format, now, level),
    }
}

/// Encodes a request, and removes its rows. Returns `None` if the tablet lacks the replica, or if validation needs the
/// rows.
pub(crate) fn encode_in_advance(node: &Node, request: &mut Request) -> Option<Box<EncodedWrite>> {
    if matches!(request, Request::Put(put) if put.filling) {
        return None;
    }

    // The copy of the definition lets the rows be encoded without the lock.
    let key = request.key();
    let definition = node.shard(key).partitions.get(&key)?.store.without_rows();
    let level = node.level();
    let (former_key_space, body) = match request.check_keys(definition.table()) {
        Ok(former) => (former, encode(node, &definition, request, level, node.time.now())),
        Err(refusal) => (None, Err(refusal)),
    };
    let depends_on_key_space = request.depends_on_key_space(definition.table());

    match request {
        Request::Put(put) | Request::PutIfNewest(put, _) => {
            put.rows = Vec::new();
            put.packed_rows = Bytes::new();
        }
        Request::Delete(delete) => {
            delete.rows = Vec::new();
            delete.dimensions = Vec::new();
        }
    }
    Some(Box::new(EncodedWrite { definition, level, body, former_key_space, depends_on_key_space }))
}

pub(super) fn level_too_low(level: Level) -> Refusal {
    let text = format!(
        "this needs format level 2, and {level} is active: it rises once every server runs this version"
    );
    Refusal::new(Code::LevelTooLow, text)
}
