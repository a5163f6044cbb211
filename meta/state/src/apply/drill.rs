//! Stores the [record of a drill](stela_types::drill).
//!
//! Invariant: while a procedure renews its record, nobody else can write it. Once another owner has taken over, the
//! former one can never write it again.

use stela_types::code::{Code, Refusal};
use stela_types::drill::{DRILL, DrillRecord};

use super::{Outcome, Step};
use crate::reply::Reply;
use crate::state::State;

/// The maximum size of a record, which suffices for the addresses of a thousand servers.
const MAX_RECORD_BYTES: usize = 256 << 10;

impl State {
    /// Returns the record of the latest drill or rolling restart.
    #[must_use]
    pub fn drill(&self) -> Option<DrillRecord> {
        serde_json::from_str(&self.config.get(DRILL)?.value).ok()
    }
}

impl Step<'_> {
    pub(super) fn record_drill(&mut self, json: &str) -> Outcome {
        let json = Some(json).filter(|json| json.len() <= MAX_RECORD_BYTES);
        let record = json.and_then(|json| serde_json::from_str::<DrillRecord>(json).ok());
        let Some(record) = record.filter(|record| record.owner != 0) else {
            let text = format!("the setting {DRILL} can be changed only by stela drill");
            return Err(Refusal::new(Code::InvalidParameter, text));
        };

        let current = self.state.drill().unwrap_or_default();
        let may_write = if record.owner == current.owner {
            // A delayed request must not overwrite a later one.
            record.revision > current.revision
        } else {
            record.revision == 0 && (current.owner == 0 || !current.is_running(self.now))
        };
        if !may_write {
            return Err(Refusal::new(Code::OpExists, format!("{} is running", current.title())));
        }

        self.store_setting(DRILL, &DrillRecord { updated_ms: self.now, ..record });
        Ok(Reply::Done)
    }
}
