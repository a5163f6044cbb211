//! Converts generations and roles to and from messages, which are untrusted input.

use stela_proto::common;

use super::generation::{ClusterId, Generation, Lineage};
use super::role::Role;
use crate::wire::Malformed;

impl From<Generation> for common::Generation {
    fn from(Generation { lineage, switchovers, primary }: Generation) -> Self {
        let Lineage { failovers, first_primary } = lineage;
        Self { failovers, first_primary: first_primary.0, switchovers, primary: primary.0 }
    }
}

impl From<common::Generation> for Generation {
    fn from(message: common::Generation) -> Self {
        let common::Generation { failovers, first_primary, switchovers, primary } = message;
        let lineage = Lineage { failovers, first_primary: ClusterId(first_primary) };
        Self { lineage, switchovers, primary: ClusterId(primary) }
    }
}

/// Decodes the generation field of a message.
///
/// # Errors
/// Fails if the field is absent.
pub fn generation(field: Option<common::Generation>) -> Result<Generation, Malformed> {
    field.map(Into::into).ok_or(Malformed("generation"))
}

impl TryFrom<&common::ReplicationRole> for Role {
    type Error = Malformed;

    fn try_from(message: &common::ReplicationRole) -> Result<Self, Malformed> {
        let mut role = Self::new(ClusterId(message.cluster), generation(message.generation)?);
        if let Some(successor) = message.successor {
            role.begin_switchover(ClusterId(successor)).map_err(|_| Malformed("role.successor"))?;
        }
        Ok(role)
    }
}
