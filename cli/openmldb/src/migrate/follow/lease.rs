//! A lease that allows only one `follow` at a time, and the requests by which another command asks it to compare or
//! finish. Both are stored in the checkpoint table.

use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::super::checkpoints::CheckpointStore;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A holder without a heartbeat for this long is considered dead.
const LEASE_TIMEOUT: Duration = Duration::from_secs(7);
/// The poll interval for requests and replies. It is short because applications cannot write while `--finish` waits.
const REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The keys in the checkpoint table.
const HOLDER_KEY: &str = "follower";
const REQUEST_KEY: &str = "request";
const COMPARE_REPLY_KEY: &str = "compared";

/// The stored state of the most recent `follow` process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseHolder {
    /// A random number that identifies the process.
    id: u64,
    /// The number of heartbeats. Other processes watch it change, so they need not compare clocks.
    beat: u64,
    /// The address at which the process listens.
    pub(super) listen: String,
    /// The exit status, once the process has exited.
    ended: Option<u8>,
}

/// An instruction for the running `follow`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum FollowCommand {
    /// Keep following.
    GoOn,
    /// Compare all rows. The reply echoes this request number.
    Compare(u64),
    Finish,
    /// Stop, because another process has taken over the lease.
    GiveWay,
}

/// A command addressed to one lease holder. Later holders ignore it.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The id of the holder.
    follower: u64,
    wish: FollowCommand,
}

/// The output and exit status for the process that made a request.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CommandReply {
    pub(super) text: String,
    pub(super) status: u8,
}

/// The exclusive right to follow. It is renewed in the background.
pub(super) struct Lease {
    checkpoints: CheckpointStore,
    follower: LeaseHolder,
    pub(super) command: watch::Receiver<FollowCommand>,
    heartbeat_task: JoinHandle<()>,
}

/// Returns the most recent holder, unless it exited cleanly.
pub(super) async fn current_holder(checkpoints: &CheckpointStore) -> Result<Option<LeaseHolder>> {
    let last = checkpoints.newest::<LeaseHolder>(HOLDER_KEY).await?;
    Ok(last.map(|(_, last)| last).filter(|last| last.ended.is_none()))
}

/// Whether the holder is still running. Waits for a heartbeat for up to the lease timeout.
pub(super) async fn is_alive(
    checkpoints: &CheckpointStore,
    follower: &LeaseHolder,
) -> Result<bool> {
    let started = Instant::now();
    while started.elapsed() < LEASE_TIMEOUT {
        sleep(REQUEST_POLL_INTERVAL).await;
        if current_holder(checkpoints).await?.as_ref() != Some(follower) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Sends a command to the holder and waits for its completion. Returns `None` if the holder is no longer running.
pub(super) async fn send_command(
    checkpoints: &CheckpointStore,
    follower: &LeaseHolder,
    wish: FollowCommand,
) -> Result<Option<CommandReply>> {
    checkpoints.replace(REQUEST_KEY, &Request { follower: follower.id, wish }).await?;
    // The holder's exit is the reply to `Finish`, but leaves any other command unanswered.
    let ended = |status| {
        (wish == FollowCommand::Finish).then(|| CommandReply { status, ..CommandReply::default() })
    };

    // The wait has no limit for as long as the holder's heartbeats continue.
    let mut previous = follower.clone();
    let mut last_heartbeat = Instant::now();
    while last_heartbeat.elapsed() < LEASE_TIMEOUT {
        sleep(REQUEST_POLL_INTERVAL).await;
        let holder = match checkpoints.newest::<LeaseHolder>(HOLDER_KEY).await {
            Ok(Some((_, holder))) => holder,
            // The checkpoint table is dropped when everything is complete.
            Ok(None) => return Ok(ended(0)),
            Err(_) if checkpoints.is_dropped().await => return Ok(ended(0)),
            Err(error) => return Err(error),
        };

        if holder.id != follower.id {
            bail!("another stela openmldb follow has begun: run this command again");
        }
        if let Some(status) = holder.ended {
            return Ok(ended(status));
        }

        if let FollowCommand::Compare(number) = wish {
            let compared = checkpoints.newest::<(u64, CommandReply)>(COMPARE_REPLY_KEY).await?;
            if let Some((_, (replied_to, reply))) = compared
                && replied_to == number
            {
                return Ok(Some(reply));
            }
            let request = checkpoints.newest::<Request>(REQUEST_KEY).await?;
            if request.is_some_and(|(_, request)| request.wish != wish) {
                bail!("another command has sent a different request to the running follow");
            }
        }

        if holder != previous {
            previous = holder;
            last_heartbeat = Instant::now();
        }
    }
    Ok(None)
}

impl Lease {
    /// Takes the lease. The caller must have checked that no other process holds it.
    pub(super) async fn acquire(checkpoints: &CheckpointStore, listen: String) -> Result<Self> {
        let follower = LeaseHolder { id: rand::random(), beat: 0, listen, ended: None };
        checkpoints.replace(HOLDER_KEY, &follower).await?;

        // The task ends only if another process takes over the lease.
        let (sender, command) = watch::channel(FollowCommand::GoOn);
        let store = checkpoints.clone();
        let holder = follower.clone();
        let heartbeat_task = tokio::spawn(async move {
            tokio::select! {
                () = forward_commands(&store, holder.id, &sender) => {}
                () = send_heartbeats(&store, holder.clone()) => {}
            }
            sender.send_replace(FollowCommand::GiveWay);
        });

        Ok(Self { checkpoints: checkpoints.clone(), follower, command, heartbeat_task })
    }

    /// Publishes the reply to the compare request with this number.
    pub(super) async fn reply_to_compare(&self, number: u64, reply: CommandReply) -> Result<()> {
        self.checkpoints.replace(COMPARE_REPLY_KEY, &(number, reply)).await
    }

    /// Releases the lease and records the exit `status`.
    pub(super) async fn release_with_status(self, status: u8) -> Result<()> {
        self.heartbeat_task.abort();
        if *self.command.borrow() == FollowCommand::GiveWay {
            bail!("another stela openmldb follow has begun");
        }
        let _ = self.heartbeat_task.await;
        let ended = LeaseHolder { ended: Some(status), ..self.follower };
        self.checkpoints.replace(HOLDER_KEY, &ended).await
    }
}

/// Renews the lease until another process takes it over.
async fn send_heartbeats(checkpoints: &CheckpointStore, mut holder: LeaseHolder) {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        // If the cluster is unreachable, no other process can take the lease either.
        let Ok(Some((time, stored))) = checkpoints.newest::<LeaseHolder>(HOLDER_KEY).await else {
            continue;
        };
        if stored.id != holder.id {
            return;
        }

        holder.beat += 1;
        let _ = checkpoints.set_at(HOLDER_KEY, &holder, time + 1).await;
    }
}

/// Forwards the commands that other processes send to this holder. A finish command is final.
async fn forward_commands(
    checkpoints: &CheckpointStore,
    follower: u64,
    sender: &watch::Sender<FollowCommand>,
) {
    // The request stays stored, so it is forwarded only if it differs from the current command.
    loop {
        sleep(REQUEST_POLL_INTERVAL).await;
        if let Ok(Some((_, request))) = checkpoints.newest::<Request>(REQUEST_KEY).await
            && request.follower == follower
            && ![request.wish, FollowCommand::Finish].contains(&sender.borrow())
        {
            sender.send_replace(request.wish);
        }
    }
}

#[cfg(test)]
mod released {
    use serde_json::{from_value, to_value};
    use stela_golden::variants;

    use super::{CommandReply, FollowCommand, LeaseHolder, Request};
    use crate::migrate::released::compare;

    #[test]
    fn the_lease_and_the_requests_to_its_holder() {
        let follower =
            |ended| LeaseHolder { id: 7, beat: 9, listen: "10.0.0.1:9600".into(), ended };
        compare("Follower", |_| {
            vec![("running".into(), follower(None)), ("ended".into(), follower(Some(3)))]
        });
        let wishes = [
            FollowCommand::GoOn,
            FollowCommand::Compare(5),
            FollowCommand::Finish,
            FollowCommand::GiveWay,
        ]
        .map(|command| ("", command));
        let variants = variants!(FollowCommand = Wish { 3: GoOn Compare Finish GiveWay; });
        compare("Wish", |level| variants.named_samples(level, wishes.to_vec()));
        // These two types do not implement `PartialEq`, so their JSON values are compared.
        let request = to_value(Request { follower: 7, wish: FollowCommand::Finish }).unwrap();
        compare("Request", |_| vec![("finish".into(), request.clone())]);
        assert_eq!(from_value::<Request>(request).unwrap().wish, FollowCommand::Finish);
        let answer = to_value(CommandReply { text: "equal".into(), status: 3 }).unwrap();
        compare("Answer", |_| vec![("full".into(), answer.clone())]);
        assert_eq!(from_value::<CommandReply>(answer).unwrap().status, 3);
    }
}
