//! Exports the metadata, from which [`recovery`] can restore a group of nameservers.

use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::nameserver::NameserverService;
use crate::raft::recovery;

/// The size of the chunks in which saved metadata is streamed.
const METADATA_CHUNK_BYTES: usize = 1 << 20;

impl NameserverService {
    /// Returns a copy of the metadata in chunks. The first chunk also carries the access policy.
    pub(super) async fn metadata_chunks(
        &self,
        passwords: bool,
    ) -> Result<Vec<pb::MetadataPart>, Refusal> {
        self.group().linearizable().await?;

        let malformed = |text| Refusal::new(Code::Malformed, text);
        let access = self.group().store().read(State::access);
        let access = if passwords { access } else { access.without_passwords() };
        let access = serde_json::to_string(&access).map_err(|e| malformed(e.to_string()))?;
        let data = recovery::save(&self.group().store(), passwords)
            .map_err(|e| malformed(e.to_string()))?;

        let chunk = |start| pb::MetadataPart {
            status: wire::ok(),
            data: data.slice(start..data.len().min(start + METADATA_CHUNK_BYTES)),
            access: if start == 0 { access.clone() } else { String::new() },
            without_passwords: !passwords,
        };
        Ok((0..data.len()).step_by(METADATA_CHUNK_BYTES).map(chunk).collect())
    }
}
