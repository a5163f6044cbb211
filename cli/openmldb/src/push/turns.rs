//! The calls of each partition follow one another.
//!
//! **Invariants**
//! * A call begins when the one that arrived before it for the same partition has ended.
//! * Only a few wait for each partition, and nothing is kept for a partition without calls.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::PartitionId;

/// The most calls of one partition. A leader makes one after the other, but gives up those that take long.
const MOST: usize = 4;

/// Who is next, for each partition.
#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<PartitionId, Line>>);

#[derive(Default)]
struct Line {
    calls: usize,
    /// Completes when the call that arrived last has ended.
    last: Option<oneshot::Receiver<Infallible>>,
}

impl Turns {
    /// A place behind the calls that are there; `None`: they are too many. To be kept until the call has ended.
    pub(super) fn enter(self: &Arc<Self>, place: PartitionId) -> Option<Turn> {
        let mut lines = self.0.lock();
        let line = lines.entry(place).or_default();
        if line.calls == MOST {
            return None;
        }
        line.calls += 1;
        let (ends, ended) = oneshot::channel();
        Some(Turn { turns: self.clone(), place, before: line.last.replace(ended), _ends: ends })
    }
}

/// One call.
pub(super) struct Turn {
    turns: Arc<Turns>,
    place: PartitionId,
    before: Option<oneshot::Receiver<Infallible>>,
    _ends: oneshot::Sender<Infallible>,
}

impl Turn {
    /// Waits for the calls before this one.
    pub(super) async fn comes(&mut self) {
        if let Some(before) = &mut self.before {
            // It never sends anything: it is dropped when its call has ended.
            let _ = before.await;
            self.before = None;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut lines = self.turns.0.lock();
        if let Some(line) = lines.get_mut(&self.place) {
            line.calls -= 1;
            if line.calls == 0 {
                lines.remove(&self.place);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    /// Whether its turn has come.
    async fn is_next(turn: &mut Turn) -> bool {
        let mut comes = pin!(turn.comes());
        poll_fn(|cx| Poll::Ready(comes.as_mut().poll(cx).is_ready())).await
    }

    #[tokio::test]
    async fn each_partition_has_a_line_of_its_own() {
        let turns = Arc::new(Turns::default());
        let mut calls: Vec<Turn> =
            (0..MOST).map(|_| turns.enter(PartitionId::new(1, 0)).unwrap()).collect();
        assert!(turns.enter(PartitionId::new(1, 0)).is_none(), "the line has no end");
        assert!(is_next(&mut turns.enter(PartitionId::new(1, 1)).unwrap()).await);
        while !calls.is_empty() {
            for (at, call) in calls.iter_mut().enumerate() {
                assert_eq!(is_next(call).await, at == 0);
            }
            calls.remove(0);
        }
        assert!(turns.0.lock().is_empty());
    }
}
