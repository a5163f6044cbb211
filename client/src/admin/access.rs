//! Changes users and the access policy. These requests may revoke their own caller's access.

use stela_proto::nameserver as pb;
use stela_types::code::Refusal;
use stela_types::wire;

use super::Admin;
use crate::secure::token::{new_token, token_hash};

impl Admin {
    /// Creates, changes or removes a user. The reply contains the value of a new token.
    ///
    /// # Errors
    /// Returns the nameserver's error, or [`SetFailed`](stela_types::code::Code::SetFailed) if the change may have been
    /// applied.
    pub async fn change_user(
        &self,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, Refusal> {
        self.change_user_with_token(request, &new_token()).await
    }

    /// Like [`change_user`](Self::change_user), with the value that a new token gets.
    ///
    /// The client generates this value, so that it is not lost with a reply. It may replace the caller's only credential.
    #[doc(hidden)]
    pub async fn change_user_with_token(
        &self,
        mut request: pb::ChangeUserRequest,
        token: &str,
    ) -> Result<pb::ChangeUserReply, Refusal> {
        let mut token = token.to_owned();
        if request.new_token.is_empty() {
            token.clear();
        } else {
            request.new_token_hash = token_hash(&token);
        }

        let id = self.0.request_ids.next();
        request.request = Some(id);
        let confirmation =
            pb::ConfirmAccessChangeRequest { request: Some(id), token: token.clone() };
        let confirmed = pb::ChangeUserReply { status: wire::ok(), ..Default::default() };
        let reply = self
            .0
            .nameservers
            .send_access_change(self.deadline(), "change_user", &request, &confirmation, confirmed)
            .await;
        self.0.request_ids.release(id);

        // A nameserver of version 0.6 ignores the hash, and returns a token of its own.
        reply.map(|reply| {
            if reply.token.is_empty() { pb::ChangeUserReply { token, ..reply } } else { reply }
        })
    }

    /// Sets whether authentication and TLS are required. `None` leaves a setting unchanged.
    ///
    /// # Errors
    /// See [`change_user`](Self::change_user).
    pub async fn set_access(
        &self,
        on: Option<bool>,
        tls: Option<bool>,
    ) -> Result<pb::WriteReply, Refusal> {
        self.send_set_access(pb::SetAccessRequest { on, tls, ..Default::default() }).await
    }

    /// Imports a backup's users, given as JSON, into a cluster that has no users, and sets whether authentication is
    /// required.
    ///
    /// # Errors
    /// See [`change_user`](Self::change_user).
    pub async fn bring_users(
        &self,
        users: &str,
        on: Option<bool>,
    ) -> Result<pb::WriteReply, Refusal> {
        self.send_set_access(pb::SetAccessRequest { on, users: users.into(), ..Default::default() })
            .await
    }

    async fn send_set_access(
        &self,
        mut request: pb::SetAccessRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        let id = self.0.request_ids.next();
        request.request = Some(id);
        let confirmation =
            pb::ConfirmAccessChangeRequest { request: Some(id), ..Default::default() };
        let confirmed = pb::WriteReply { status: wire::ok(), ..Default::default() };
        let reply = self
            .0
            .nameservers
            .send_access_change(self.deadline(), "set_access", &request, &confirmation, confirmed)
            .await;
        self.0.request_ids.release(id);
        reply
    }
}
