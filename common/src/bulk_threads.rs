//! The threads on which gRPC requests handle large messages.
//!
//! Decoding, reading or encoding megabytes cannot be interrupted. On a server's own threads, it would delay small
//! requests, replication and Raft. A request therefore runs as a [`movable`] future, which moves to the bulk threads
//! while any part of it holds a [`BulkWork`].
//!
//! These threads use at most half of the cores. They keep the normal priority, because requests lock shards.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::task::Poll;

use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

tokio::task_local! {
    /// The number of reasons for which the current future belongs on the bulk threads.
    static REASONS: Arc<AtomicUsize>;
}

/// A runtime that starts on first use. If its threads cannot be started, work stays where it is.
pub(crate) type SideRuntime = LazyLock<Option<Runtime>>;

static RUNTIME: SideRuntime = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    start_runtime("stela-bulk", (cores / 2).max(1))
});

pub(crate) fn start_runtime(name: &str, threads: usize) -> Option<Runtime> {
    Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build().ok()
}

/// Runs a future on the current threads, except while it [has entered](enter) the bulk threads.
pub async fn movable<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let reasons = Arc::new(AtomicUsize::new(0));
    let work = Box::pin(REASONS.scope(reasons.clone(), work));
    run_aside_while(work, &RUNTIME, move || reasons.load(Relaxed) > 0).await
}

/// Runs a future on `runtime` while `is_bulk` holds, and otherwise on the current threads. The future moves only when
/// it waits.
pub(crate) async fn run_aside_while<T: Send + 'static>(
    mut work: Pin<Box<impl Future<Output = T> + Send + 'static>>,
    runtime: &'static SideRuntime,
    is_bulk: impl Fn() -> bool + Clone + Send + Sync + 'static,
) -> T {
    loop {
        if let Some(output) = run_while(work.as_mut(), || !is_bulk()).await {
            return output;
        }
        let Some(runtime) = runtime.as_ref() else { return work.await };

        let is_bulk = is_bulk.clone();
        let task = runtime.spawn(async move {
            let output = run_while(work.as_mut(), is_bulk).await;
            output.ok_or(work)
        });

        // The runtime is never shut down, so only a panic fails the task.
        match AbortOnDropHandle::new(task).await {
            Ok(Ok(output)) => return output,
            Ok(Err(unfinished)) => work = unfinished,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

/// Polls `work` until it completes. Returns `None` if it is pending and no longer `belongs_here`.
async fn run_while<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    belongs_here: impl Fn() -> bool,
) -> Option<T> {
    std::future::poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if belongs_here() => Poll::Pending,
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// Keeps a future on the bulk threads. After the drop, the future moves back when it next waits.
#[derive(Debug)]
#[must_use = "the future moves back once this is dropped"]
pub struct BulkWork(Option<Arc<AtomicUsize>>);

impl BulkWork {
    /// Keeps the future on the bulk threads until it completes, which includes the encoding of its reply.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for BulkWork {
    fn drop(&mut self) {
        if let Some(reasons) = &self.0 {
            reasons.fetch_sub(1, Relaxed);
        }
    }
}

/// Moves the current future to the bulk threads, if it is [`movable`].
pub async fn enter() -> BulkWork {
    let work = BulkWork(REASONS.try_with(Arc::clone).ok());
    let Some(reasons) = &work.0 else { return work };

    // A future moves only when it waits.
    let is_first_reason = reasons.fetch_add(1, Relaxed) == 0;
    if is_first_reason {
        tokio::task::yield_now().await;
    }
    work
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::yield_now;

    use super::*;

    fn is_on_bulk_thread() -> bool {
        std::thread::current().name() == Some("stela-bulk")
    }

    #[tokio::test]
    async fn a_future_is_on_the_bulk_threads_while_it_has_a_reason() {
        let places = movable(async {
            let mut places = vec![is_on_bulk_thread()];
            let first = enter().await;
            places.push(is_on_bulk_thread());

            let second = enter().await;
            drop(first);
            yield_now().await;
            places.push(is_on_bulk_thread());

            drop(second);
            yield_now().await;
            places.push(is_on_bulk_thread());

            enter().await.keep();
            yield_now().await;
            places.push(is_on_bulk_thread());
            places
        });

        assert_eq!(places.await, [false, true, true, false, true]);
    }

    #[tokio::test]
    async fn a_future_that_is_not_movable_stays() {
        let _work = enter().await;
        assert!(!is_on_bulk_thread());
    }

    #[tokio::test]
    async fn a_moved_future_is_cancelled_with_its_caller() {
        let (moved, has_moved) = oneshot::channel();
        let (alive, ended) = oneshot::channel::<()>();
        let caller = tokio::spawn(movable(async move {
            let _alive = alive;
            enter().await.keep();
            moved.send(()).unwrap();
            std::future::pending::<()>().await;
        }));

        has_moved.await.unwrap();
        caller.abort();

        assert!(ended.await.is_err());
    }
}
