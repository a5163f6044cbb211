//! Authorization of links. Like peer-only RPCs, links are restricted to the servers of the cluster.

use std::sync::Arc;

use super::{Caller, Guard, Origin};
use crate::code::{Code, Refusal};

impl Guard {
    /// Authorizes a server to open a link. The link must be closed when that permission is revoked
    /// ([`Caller::until_revoked`]).
    ///
    /// # Errors
    /// Fails if the caller is not a server of this cluster, or if the access policy is not known yet.
    pub async fn authorize_link(self: &Arc<Self>, origin: &Origin) -> Result<Caller, Refusal> {
        let login = self.authenticate(Some(origin), None).await;
        let is_open = self.access().is_some_and(|access| access.is_open());
        let is_server = login.as_ref().is_ok_and(Caller::is_peer);

        let caller = if is_server {
            login?
        } else if is_open {
            self.anonymous_caller(Some(origin))
        } else if self.accepts_unauthenticated_peers().await {
            origin.activity.mark_authenticated();
            return Ok(self.anonymous_caller(Some(origin)));
        } else {
            login?
        };

        // Users never open links. Until the policy is known, neither do anonymous callers.
        match self.access() {
            Some(access) if caller.user(&access)?.is_some() => {
                let text = "only servers of the cluster may do this";
                return Err(Refusal::new(Code::NotAllowed, text));
            }
            None if !caller.is_peer() => {
                let text = "this server has not received the access policy yet; try again";
                return Err(Refusal::new(Code::NotServing, text));
            }
            _ => {}
        }

        origin.activity.mark_authenticated();
        Ok(caller)
    }
}
