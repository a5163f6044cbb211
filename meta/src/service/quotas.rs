//! Reports the quotas of databases and their usage.

use stela_proto::nameserver as pb;
use stela_types::code::Refusal;
use stela_types::wire;

use super::nameserver::NameserverService;

impl NameserverService {
    /// Lists the databases that have a quota. Only the active controller knows their size.
    pub(super) async fn quotas(&self) -> Result<pb::ShowQuotasReply, Refusal> {
        self.group().linearizable().await?;
        Ok(self.control().read_state(|volatile, state| {
            let stored = volatile.observed().stored_bytes(state);
            let rows = state.quotas().map(|(db, quota)| pb::QuotaRow {
                db: db.to_owned(),
                quota: Some(quota.into()),
                stored_bytes: stored.get(db).copied().unwrap_or(0),
            });
            pb::ShowQuotasReply { status: wire::ok(), quotas: rows.collect() }
        }))
    }
}
