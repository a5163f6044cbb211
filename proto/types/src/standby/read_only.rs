//! The state of a removed standby. Clients may still have its addresses, so it rejects writes until it is opened.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;

use crate::code::{Code, Refusal};
use crate::level::Level;

/// The format level from which a removed standby stays read-only.
pub const READ_ONLY_LEVEL: Level = Level(6);

/// The databases that a removed standby had replicated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadOnly {
    /// The databases. If the set is empty, it stands for all tables.
    pub databases: BTreeSet<String>,
    /// The alias of the primary that has removed the standby.
    pub former_primary: String,
}

impl ReadOnly {
    /// Checks that a database accepts writes.
    ///
    /// # Errors
    /// Returns [`Code::Standby`], with the command that opens the cluster.
    pub fn check_writable(&self, db: &str) -> Result<(), Refusal> {
        if !self.databases.is_empty() && !self.databases.contains(db) {
            return Ok(());
        }

        let text = format!(
            "this cluster is a removed standby of {0}, and is read-only: write to {0}, or run stela replication open here",
            self.former_primary
        );
        Err(Refusal::new(Code::Standby, text))
    }
}

impl From<ReadOnly> for pb::ReadOnly {
    fn from(ReadOnly { databases, former_primary }: ReadOnly) -> Self {
        Self { databases: databases.into_iter().collect(), former_primary }
    }
}

impl From<pb::ReadOnly> for ReadOnly {
    fn from(pb::ReadOnly { databases, former_primary }: pb::ReadOnly) -> Self {
        Self { databases: databases.into_iter().collect(), former_primary }
    }
}
