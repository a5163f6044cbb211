//! One `follow` at a time, and how another command asks it to compare or to finish. All of these are marks.

use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::super::marks::Marks;

/// The time between two beats.
const BEAT: Duration = Duration::from_secs(2);
/// Whoever is silent for this long has ended.
const SILENT: Duration = Duration::from_secs(7);
/// The time between two looks for a request or its answer. Programs may not write while `--finish` waits.
const POLL: Duration = Duration::from_millis(25);
/// The keys of the marks.
const FOLLOWER: &str = "follower";
const REQUEST: &str = "request";
const COMPARED: &str = "compared";

/// What the last `follow` says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Follower {
    id: u64,
    beat: u64,
    /// Where it listens.
    pub(super) listen: String,
    /// Its status, when it has ended.
    ended: Option<u8>,
}

/// What the marks ask of the `follow` that runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Wish {
    GoOn,
    /// With a number that the answer repeats.
    Compare(u64),
    Finish,
    /// Another one follows.
    GiveWay,
}

/// A wish for one `follow`. A later one does not obey it.
#[derive(Serialize, Deserialize)]
struct Request {
    follower: u64,
    wish: Wish,
}

/// What a command that has asked prints, and its status.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) text: String,
    pub(super) status: u8,
}

/// The right to follow. Others see it as long as this is there.
pub(super) struct Lease {
    marks: Marks,
    follower: Follower,
    pub(super) wish: watch::Receiver<Wish>,
    beats: JoinHandle<()>,
}

/// The last `follow`, if it did not end properly.
pub(super) async fn other(marks: &Marks) -> Result<Option<Follower>> {
    let last = marks.newest::<Follower>(FOLLOWER).await?;
    Ok(last.map(|(_, last)| last).filter(|last| last.ended.is_none()))
}

/// Whether it still runs.
pub(super) async fn runs(marks: &Marks, follower: &Follower) -> Result<bool> {
    let begun = Instant::now();
    while begun.elapsed() < SILENT {
        sleep(POLL).await;
        if other(marks).await?.as_ref() != Some(follower) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Tells it a wish, and waits until that is fulfilled. `None`: it does not run any more.
pub(super) async fn ask(marks: &Marks, follower: &Follower, wish: Wish) -> Result<Option<Answer>> {
    marks.replace(REQUEST, &Request { follower: follower.id, wish }).await?;
    let ended = |status| (wish == Wish::Finish).then(|| Answer { status, ..Answer::default() });
    let (mut last, mut heard) = (follower.clone(), Instant::now());
    while heard.elapsed() < SILENT {
        sleep(POLL).await;
        let now = match marks.newest::<Follower>(FOLLOWER).await {
            Ok(Some((_, now))) => now,
            // The marks are dropped when everything is complete.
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
            if let Some((_, (_, answer))) = compared.filter(|(_, (of, _))| *of == number) {
                return Ok(Some(answer));
            }
            let asked = marks.newest::<Request>(REQUEST).await?;
            if asked.is_some_and(|(_, asked)| asked.wish != wish) {
                bail!("another command has asked the follow that runs for something else");
            }
        }
        if now != last {
            (last, heard) = (now, Instant::now());
        }
    }
    Ok(None)
}

impl Lease {
    /// Takes the right. Nobody else may have it.
    pub(super) async fn take(marks: &Marks, listen: String) -> Result<Self> {
        let follower = Follower { id: rand::random(), beat: 0, listen, ended: None };
        marks.replace(FOLLOWER, &follower).await?;
        let (tell, wish) = watch::channel(Wish::GoOn);
        let (own, now) = (marks.clone(), follower.clone());
        let beats = tokio::spawn(async move {
            tokio::select! {
                () = pass_on_wishes(&own, now.id, &tell) => {}
                () = beat(&own, now.clone()) => {}
            }
            tell.send_replace(Wish::GiveWay);
        });
        Ok(Self { marks: marks.clone(), follower, wish, beats })
    }

    /// Answers the wish to compare that had this number.
    pub(super) async fn compared(&self, number: u64, answer: Answer) -> Result<()> {
        self.marks.replace(COMPARED, &(number, answer)).await
    }

    /// Gives it back. `status`: how the command ends.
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

/// Shows that a `follow` runs, until another one has taken its place.
async fn beat(marks: &Marks, mut now: Follower) {
    loop {
        sleep(BEAT).await;
        // If the cluster does not answer, nobody else can take the right either.
        let Ok(Some((time, last))) = marks.newest::<Follower>(FOLLOWER).await else { continue };
        if last.id != now.id {
            return;
        }
        now.beat += 1;
        let _ = marks.set_at(FOLLOWER, &now, time + 1).await;
    }
}

/// Passes on what other commands ask of a `follow`. The wish to finish is final.
async fn pass_on_wishes(marks: &Marks, follower: u64, tell: &watch::Sender<Wish>) {
    loop {
        sleep(POLL).await;
        if let Ok(Some((_, asked))) = marks.newest::<Request>(REQUEST).await
            && asked.follower == follower
            && ![asked.wish, Wish::Finish].contains(&tell.borrow())
        {
            tell.send_replace(asked.wish);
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
        // These two types have no equality, so their JSON values are compared.
        let request = to_value(Request { follower: 7, wish: Wish::Finish }).unwrap();
        compare("Request", |_| vec![("finish".into(), request.clone())]);
        assert_eq!(from_value::<Request>(request).unwrap().wish, Wish::Finish);
        let answer = to_value(Answer { text: "equal".into(), status: 3 }).unwrap();
        compare("Answer", |_| vec![("full".into(), answer.clone())]);
        assert_eq!(from_value::<Answer>(answer).unwrap().status, 3);
    }
}
