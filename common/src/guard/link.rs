//! Who may open a link: the servers of the cluster, as for the calls that only they may send.

use std::sync::Arc;

use super::{Caller, Guard, Origin};
use crate::code::{Code, Refusal};

impl Guard {
    /// Lets a server open a link. The link must end with its right to that ([`Caller::is_out`]).
    ///
    /// # Errors
    /// It is none of this cluster, or nobody knows yet.
    pub async fn admit_link(self: &Arc<Self>, origin: &Origin) -> Result<Caller, Refusal> {
        let found = self.caller(Some(origin), None).await;
        let open = self.access().is_some_and(|access| !access.on && !access.tls);
        let is_server = found.as_ref().is_ok_and(Caller::is_peer);
        let caller = if is_server {
            found?
        } else if open {
            self.nobody(Some(origin))
        } else if self.takes_unproven().await {
            origin.activity.admit();
            return Ok(self.nobody(Some(origin)));
        } else {
            found?
        };
        match self.access() {
            Some(access) if caller.user(&access)?.is_some() => {
                let text = "only servers of the cluster may do this";
                return Err(Refusal::new(Code::NotAllowed, text));
            }
            None if !caller.is_peer() => {
                let text = "this server does not know yet who may do what; try again";
                return Err(Refusal::new(Code::NotServing, text));
            }
            _ => {}
        }
        origin.activity.admit();
        Ok(caller)
    }
}
