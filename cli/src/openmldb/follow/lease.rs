//! One `follow` at a time, and how another one asks it to finish. Both are marks.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use stela_common::clock::wall_ms;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::super::marks::Marks;

/// The time between two beats.
const BEAT: Duration = Duration::from_secs(2);
/// Whoever is silent for this long has ended.
const SILENT: Duration = Duration::from_secs(7);
/// The keys of the marks.
const FOLLOWER: &str = "follower";
const FINISH: &str = "finish";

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wish {
    GoOn,
    Finish,
    /// Another one follows.
    GiveWay,
}

/// The right to follow. Others see it as long as this is there.
pub(super) struct Lease {
    marks: Marks,
    follower: Follower,
    pub(super) wish: watch::Receiver<Wish>,
    beats: JoinHandle<()>,
}

/// The last `follow`, if it did not end properly, and whether it still runs.
pub(super) async fn other(marks: &Marks) -> Result<Option<(Follower, bool)>> {
    let read = async || anyhow::Ok(marks.newest::<Follower>(FOLLOWER).await?.map(|(_, last)| last));
    let Some(last) = read().await?.filter(|last| last.ended.is_none()) else { return Ok(None) };
    for _ in 0..SILENT.as_millis() / 500 {
        sleep(Duration::from_millis(500)).await;
        if read().await?.is_none_or(|now| now != last) {
            return Ok(Some((last, true)));
        }
    }
    Ok(Some((last, false)))
}

/// Asks the one that runs to finish, and waits for that. Returns its status; `None`: it has ended without finishing.
pub(super) async fn finish(marks: &Marks) -> Result<Option<ExitCode>> {
    marks.set_at(FINISH, &true, wall_ms()).await?;
    let (mut last, mut silent) = (Follower::default(), Duration::ZERO);
    while silent < SILENT {
        sleep(Duration::from_millis(500)).await;
        let now = match marks.newest::<Follower>(FOLLOWER).await {
            Ok(Some((_, now))) => now,
            // The marks are dropped when everything is complete.
            Ok(None) => return Ok(Some(ExitCode::SUCCESS)),
            Err(_) if marks.are_gone().await => return Ok(Some(ExitCode::SUCCESS)),
            Err(error) => return Err(error),
        };
        if let Some(status) = now.ended {
            return Ok(Some(status.into()));
        }
        silent = if now == last { silent + Duration::from_millis(500) } else { Duration::ZERO };
        last = now;
    }
    Ok(None)
}

impl Lease {
    /// Takes the right. Nobody else may have it.
    pub(super) async fn take(marks: &Marks, listen: String) -> Result<Self> {
        let follower = Follower { id: rand::random(), beat: 0, listen, ended: None };
        marks.set_at(FOLLOWER, &follower, wall_ms()).await?;
        let (tell, wish) = watch::channel(Wish::GoOn);
        let (own, mut now) = (marks.clone(), follower.clone());
        let beats = tokio::spawn(async move {
            loop {
                sleep(BEAT).await;
                // If the cluster does not answer, nobody else can take the right either.
                let Ok(Some((_, last))) = own.newest::<Follower>(FOLLOWER).await else { continue };
                if last.id != now.id {
                    tell.send_replace(Wish::GiveWay);
                    return;
                }
                now.beat += 1;
                let _ = own.set_at(FOLLOWER, &now, wall_ms()).await;
                if let Ok(Some((_, true))) = own.newest::<bool>(FINISH).await {
                    tell.send_if_modified(|wish| {
                        std::mem::replace(wish, Wish::Finish) == Wish::GoOn
                    });
                }
            }
        });
        Ok(Self { marks: marks.clone(), follower, wish, beats })
    }

    /// Gives it back. `status`: how the command ends.
    pub(super) async fn end(self, status: u8) -> Result<()> {
        self.beats.abort();
        if *self.wish.borrow() == Wish::GiveWay {
            bail!("another stela openmldb follow has begun");
        }
        let _ = self.beats.await;
        self.marks.set_at(FINISH, &false, wall_ms()).await?;
        let ended = Follower { ended: Some(status), ..self.follower };
        self.marks.set_at(FOLLOWER, &ended, wall_ms()).await
    }
}
