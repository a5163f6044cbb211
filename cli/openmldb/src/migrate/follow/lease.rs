//! A lease that allows only one `follow` at a time, and the requests by which another command asks it to compare or
//! finish. Both are stored in the checkpoint table.

use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::super::marks::Marks;

const BEAT: Duration = Duration::from_secs(2);
/// A holder without a heartbeat for this long is considered dead.
const SILENT: Duration = Duration::from_secs(7);
/// The poll interval for requests and replies. It is short because applications cannot write while `--finish` waits.
const POLL: Duration = Duration::from_millis(25);
/// The keys in the checkpoint table.
const FOLLOWER: &str = "follower";
const REQUEST: &str = "request";
const COMPARED: &str = "compared";

/// The stored state of the most recent `follow` process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Follower {
    id: u64,
    beat: u64,
    /// The address at which the process listens.
    pub(super) listen: String,
    /// The exit status, once the process has exited.
    ended: Option<u8>,
}

/// An instruction for the running `follow`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Wish {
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
    follower: u64,
    wish: Wish,
}

/// The output and exit status for the process that made a request.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) text: String,
    pub(super) status: u8,
}

/// The exclusive right to follow. It is renewed in the background.
pub(super) struct Lease {
    marks: Marks,
    follower: Follower,
    pub(super) wish: watch::Receiver<Wish>,
    beats: JoinHandle<()>,
}

/// Returns the most recent holder, unless it exited cleanly.
pub(super) async fn other(marks: &Marks) -> Result<Option<Follower>> {
    let last = marks.newest::<Follower>(FOLLOWER).await?;
    Ok(last.map(|(_, last)| last).filter(|last| last.ended.is_none()))
}

/// Whether the holder is still running. Waits for a heartbeat for up to the lease timeout.
pub(super) async fn runs(marks: &Marks, follower: &Follower) -> Result<bool> {
    let started = Instant::now();
    while started.elapsed() < SILENT {
        sleep(POLL).await;
        if other(marks).await?.as_ref() != Some(follower) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Sends a command to the holder and waits for its completion. Returns `None` if the holder is no longer running.
pub(super) async fn ask(marks: &Marks, follower: &Follower, wish: Wish) -> Result<Option<Answer>> {
    marks.replace(REQUEST, &Request { follower: follower.id, wish }).await?;
    let ended = |status| (wish == Wish::Finish).then(|| Answer { status, ..Answer::default() });
    let (mut last, mut last_heartbeat) = (follower.clone(), Instant::now());
    while last_heartbeat.elapsed() < SILENT {
        sleep(POLL).await;
        let now = match marks.newest::<Follower>(FOLLOWER).await {
            Ok(Some((_, now))) => now,
            // The checkpoint table is dropped when everything is complete.
            Ok(None) => return Ok(ended(0)),
            Err(_) if marks.are_gone().await => return Ok(ended(0)),
            Err(error) => return Err(error),
        };
        if now.id != follower.id {
            bail!("another stela openmldb follow has begun: run this command again");
        }
        if let Some(status) = now.ended {
            return Ok(ended(status));
        }
        if let Wish::Compare(number) = wish {
            let compared = marks.newest::<(u64, Answer)>(COMPARED).await?;
            if let Some((_, (_, answer))) =
                compared.filter(|(_, (replied_to, _))| *replied_to == number)
            {
                return Ok(Some(answer));
            }
            let request = marks.newest::<Request>(REQUEST).await?;
            if request.is_some_and(|(_, request)| request.wish != wish) {
                bail!("another command has sent a different request to the running follow");
            }
        }
        if now != last {
            (last, last_heartbeat) = (now, Instant::now());
        }
    }
    Ok(None)
}

impl Lease {
    /// Takes the lease. The caller must have checked that no other process holds it.
    pub(super) async fn take(marks: &Marks, listen: String) -> Result<Self> {
        let follower = Follower { id: rand::random(), beat: 0, listen, ended: None };
        marks.replace(FOLLOWER, &follower).await?;
        let (sender, wish) = watch::channel(Wish::GoOn);
        let (own, now) = (marks.clone(), follower.clone());
        let beats = tokio::spawn(async move {
            tokio::select! {
                () = pass_on_wishes(&own, now.id, &sender) => {}
                () = beat(&own, now.clone()) => {}
            }
            sender.send_replace(Wish::GiveWay);
        });
        Ok(Self { marks: marks.clone(), follower, wish, beats })
    }

    /// Publishes the reply to the compare request with this number.
    pub(super) async fn compared(&self, number: u64, answer: Answer) -> Result<()> {
        self.marks.replace(COMPARED, &(number, answer)).await
    }

    /// Releases the lease and records the exit `status`.
    pub(super) async fn end(self, status: u8) -> Result<()> {
        self.beats.abort();
        if *self.wish.borrow() == Wish::GiveWay {
            bail!("another stela openmldb follow has begun");
        }
        let _ = self.beats.await;
        let ended = Follower { ended: Some(status), ..self.follower };
        self.marks.replace(FOLLOWER, &ended).await
    }
}

/// Renews the lease until another process takes it over.
async fn beat(marks: &Marks, mut now: Follower) {
    loop {
        sleep(BEAT).await;
        // If the cluster is unreachable, no other process can take the lease either.
        let Ok(Some((time, last))) = marks.newest::<Follower>(FOLLOWER).await else { continue };
        if last.id != now.id {
            return;
        }
        now.beat += 1;
        let _ = marks.set_at(FOLLOWER, &now, time + 1).await;
    }
}

/// Forwards the commands that other processes send to this holder. A finish command is final.
async fn pass_on_wishes(marks: &Marks, follower: u64, sender: &watch::Sender<Wish>) {
    loop {
        sleep(POLL).await;
        if let Ok(Some((_, request))) = marks.newest::<Request>(REQUEST).await
            && request.follower == follower
            && ![request.wish, Wish::Finish].contains(&sender.borrow())
        {
            sender.send_replace(request.wish);
        }
    }
}

#[cfg(test)]
mod released {
    use serde_json::{from_value, to_value};
    use stela_golden::variants;

    use super::{Answer, Follower, Request, Wish};
    use crate::migrate::released::compare;

    #[test]
    fn the_lease_and_the_requests_to_its_holder() {
        let follower = |ended| Follower { id: 7, beat: 9, listen: "10.0.0.1:9600".into(), ended };
        compare("Follower", |_| {
            vec![("running".into(), follower(None)), ("ended".into(), follower(Some(3)))]
        });
        let wishes = [Wish::GoOn, Wish::Compare(5), Wish::Finish, Wish::GiveWay].map(|it| ("", it));
        let variants = variants!(Wish { 3: GoOn Compare Finish GiveWay; });
        compare("Wish", |level| variants.named(level, wishes.to_vec()));
        // These two types do not implement `PartialEq`, so their JSON values are compared.
        let request = to_value(Request { follower: 7, wish: Wish::Finish }).unwrap();
        compare("Request", |_| vec![("finish".into(), request.clone())]);
        assert_eq!(from_value::<Request>(request).unwrap().wish, Wish::Finish);
        let answer = to_value(Answer { text: "equal".into(), status: 3 }).unwrap();
        compare("Answer", |_| vec![("full".into(), answer.clone())]);
        assert_eq!(from_value::<Answer>(answer).unwrap().status, 3);
    }
}
