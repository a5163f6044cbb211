//! Operators' commands that take a copy away: `delreplica`, and those that hold a replica.
//!
//! **Invariant**: right before the command is proposed, the leader of each partition was known to serve (R45). Another
//! nameserver than the active controller does not know that, and forwards the command.

use std::time::{Duration, Instant};

use stela_meta_state::command::Command;
use stela_meta_state::order::Order;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};

use super::nameserver::{NameserverService, written};
use crate::control::PULSE;

/// A leader that was just elected serves by then.
const SERVES: Duration = Duration::from_secs(3);

impl NameserverService {
    /// Proposes such a command, or refuses it and says why.
    pub(super) async fn take_copies(
        &self,
        order: Order,
        request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        let deadline = Instant::now() + SERVES;
        // All copies of a request get the same answer.
        let answered = |state: &State| {
            let known = request.and_then(|r| Some((state.sessions.get(&r.client)?.seq, r.seq)));
            known.is_some_and(|(last, this)| last >= this)
        };
        loop {
            if let Err(refusal) = self.group().linearizable().await {
                return written(Err(refusal.into()));
            }
            let needed = self.control().look(|volatile, state| {
                if answered(state) { None } else { volatile.needed(state, &order) }
            });
            match needed {
                None => return self.write(Command::Order(order), request).await,
                Some(_) if Instant::now() < deadline => tokio::time::sleep(PULSE).await,
                Some(why) => return written(Err(Refusal::new(Code::CreateOpFailed, why))),
            }
        }
    }
}
