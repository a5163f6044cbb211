//! Operator commands that take a replica out of service: `delreplica`, `migrate`, `pre-upgrade`, and the commands that
//! hold a replica.
//!
//! **Invariant**: such a command is proposed only right after the leader of each affected partition was seen serving
//! (R45), and only if it is forced or interrupts no partition (R22c). Only the active controller knows this, so other
//! nameservers forward the command.

use std::time::{Duration, Instant};

use stela_meta_state::command::Command;
use stela_meta_state::order::Order;
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};

use super::nameserver::{NameserverService, write_reply};

/// How long to wait for a newly elected leader to start serving.
const LEADER_SERVING_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two checks, each of which may examine all partitions.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

impl NameserverService {
    /// Proposes a command that removes or holds replicas, or rejects it with the reason why a replica is still needed.
    pub(super) async fn propose_replica_removal(
        &self,
        order: Order,
        is_forced: bool,
        request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        let deadline = Instant::now() + LEADER_SERVING_TIMEOUT;

        // A retry of an applied request skips the check, so that it gets the same reply.
        let is_applied = |state: &State| {
            let Some(id) = request else { return false };
            state.sessions.get(&id.client).is_some_and(|session| session.seq >= id.seq)
        };

        loop {
            let turn = self.removals.lock().await;
            if let Err(refusal) = self.group().linearizable().await {
                return write_reply(Err(refusal.into()));
            }

            let blocker = self.control().read_state(|volatile, state| {
                if is_applied(state) {
                    return None;
                }
                let harm = || plan::planned_harm(state, volatile.observed(), &order);
                let unless_forced =
                    || Some(format!("{}; {}", harm().filter(|_| !is_forced)?, override_of(&order)));
                volatile.removal_blocker(state, &order).or_else(unless_forced)
            });
            match blocker {
                None => {
                    let warning =
                        self.group().store().read(|state| plan::weakened_majority(state, &order));
                    let reply = self.write(Command::Order(order), request).await;
                    return pb::WriteReply { warning: warning.unwrap_or_default(), ..reply };
                }
                Some(_) if Instant::now() < deadline => {
                    drop(turn);
                    tokio::time::sleep(RECHECK_INTERVAL).await;
                }
                Some(reason) => {
                    return write_reply(Err(Refusal::new(Code::CreateOpFailed, reason)));
                }
            }
        }
    }
}

/// Tells an operator how to force an order.
fn override_of(order: &Order) -> &'static str {
    match order {
        Order::StartJob { .. } => "--force proceeds anyway",
        _ => "the word force at the end of the command proceeds anyway",
    }
}
