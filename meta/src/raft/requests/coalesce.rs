//! Lets concurrent callers share one *round*: one execution of a costly operation, such as asking the leader for a
//! read index.
//!
//! **Invariant**: a caller gets the result of a round that started after its call. All calls that arrive during a round
//! share the next one (R17).

use std::future::Future;

use tokio::sync::{mpsc, oneshot};

/// Coalesces concurrent calls into shared rounds. Dropping it stops the background task.
pub struct Coalesce<T> {
    callers: mpsc::UnboundedSender<oneshot::Sender<T>>,
}

impl<T: Clone + Send + 'static> Coalesce<T> {
    /// Spawns a task that runs `round` whenever callers are waiting.
    pub fn start<F>(mut round: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = T> + Send,
    {
        // The channel is unbounded because each element is a waiting caller, and the number of callers is bounded
        // elsewhere.
        let (callers, mut waiting) = mpsc::unbounded_channel::<oneshot::Sender<T>>();
        tokio::spawn(async move {
            while let Some(first) = waiting.recv().await {
                let mut batch = vec![first];
                while let Ok(next) = waiting.try_recv() {
                    batch.push(next);
                }

                // Callers that arrive from now on wait for the next round.
                let result = round().await;
                for caller in batch {
                    let _ = caller.send(result.clone()); // the caller may have been cancelled
                }
            }
        });
        Self { callers }
    }

    /// Waits for the result of the next round. Returns `None` if the background task has stopped.
    pub async fn join(&self) -> Option<T> {
        let (caller, result) = oneshot::channel();
        self.callers.send(caller).ok()?;
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Semaphore;

    use super::*;

    /// Round n ends when the gate is opened for the n-th time.
    #[tokio::test]
    async fn callers_during_a_round_share_the_next_one() {
        let started = Arc::new(AtomicU32::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let rounds = {
            let started = started.clone();
            let gate = gate.clone();
            Arc::new(Coalesce::start(move || {
                let n = started.fetch_add(1, Ordering::SeqCst) + 1;
                let gate = gate.clone();
                async move {
                    gate.acquire().await.map(|permit| permit.forget()).ok();
                    n
                }
            }))
        };

        let first = {
            let rounds = rounds.clone();
            tokio::spawn(async move { rounds.join().await })
        };
        while started.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        // These callers join while the first round is blocked at the gate.
        let mut late: Vec<_> = (0..50).map(|_| Box::pin(rounds.join())).collect();
        for caller in &mut late {
            assert!(futures::poll!(caller.as_mut()).is_pending());
        }

        gate.add_permits(1);
        assert_eq!(first.await.unwrap(), Some(1));
        gate.add_permits(1);
        for caller in late {
            assert_eq!(caller.await, Some(2));
        }
        assert_eq!(started.load(Ordering::SeqCst), 2);
    }
}
