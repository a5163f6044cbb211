//! The threads that handle HTTP requests. A nameserver does all other work on one thread, which a large JSON body could
//! block for a second.
//!
//! Bulk writes have threads of their own for the same reason: parsing a body cannot be interrupted, so a small request would
//! wait for all bodies before it.

use std::sync::{Arc, LazyLock, OnceLock};

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use stela_client::{Code, Refusal};
use stela_common::priority::lower_current_thread;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Gateway;
use super::reply::Failure;

/// A write with a longer body, or one of unknown length, is a bulk write.
const MAX_SMALL_BODY_BYTES: u64 = 16 << 10;
const REGULAR_THREADS: usize = 2;
/// Bulk writes use at most half of the cores. A low priority alone is not enough, because a thread that wakes up may
/// still have to wait until a running one has used its time slice.
static BULK_THREADS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, REGULAR_THREADS)
});

/// The class of a request, which selects its threads and its client. Threads inherit their priority, so a bulk request
/// must not start the regular client.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    Regular,
    Bulk,
}

/// The runtimes that run requests.
#[derive(Default)]
pub(crate) struct Threads {
    regular: LazyRuntime,
    bulk: LazyRuntime,
}

impl Threads {
    fn runtime(&self, lane: Lane) -> std::io::Result<&Runtime> {
        match lane {
            Lane::Regular => self.regular.get("stela-rest", REGULAR_THREADS, || {}),
            Lane::Bulk => self.bulk.get("stela-rest-bulk", *BULK_THREADS, lower_current_thread),
        }
    }
}

/// A runtime that its first request starts.
#[derive(Default)]
struct LazyRuntime(OnceLock<Runtime>);

impl LazyRuntime {
    fn get(&self, name: &str, workers: usize, on_thread_start: fn()) -> std::io::Result<&Runtime> {
        if let Some(runtime) = self.0.get() {
            return Ok(runtime);
        }
        let mut threads = Builder::new_multi_thread();
        threads.worker_threads(workers).thread_name(name).on_thread_start(on_thread_start);
        // If a concurrent request installed its runtime first, shut this one down.
        if let Err(other) = self.0.set(threads.enable_all().build()?) {
            other.shutdown_background();
        }
        self.0.get().ok_or_else(|| std::io::Error::other("no threads"))
    }
}

impl Drop for LazyRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Cancelled when the caller of a request has disconnected.
#[derive(Clone)]
pub(crate) struct Disconnected(pub(crate) CancellationToken);

/// Runs a request on the request runtime until its caller disconnects. Row changes are not aborted, because that could
/// leave a row in only some indexes: a put stops before its next batch, and a deletion completes its key.
pub(crate) async fn run_on_request_threads(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Response {
    let busy_response =
        |text: String| Failure::from(Refusal::new(Code::Busy, text)).into_response();
    let changes_rows = match *request.method() {
        Method::PUT => true,
        Method::POST | Method::DELETE => {
            ["/rows", "/write"].iter().any(|end| request.uri().path().ends_with(end))
        }
        _ => false,
    };
    let disconnected = CancellationToken::new();
    request.extensions_mut().insert(Disconnected(disconnected.clone()));
    let _on_disconnect = disconnected.drop_guard();
    let length = request.body().size_hint().upper();
    let is_bulk = changes_rows
        && request.method() != Method::DELETE
        && length.is_none_or(|bytes| bytes > MAX_SMALL_BODY_BYTES);
    let lane = if is_bulk { Lane::Bulk } else { Lane::Regular };
    request.extensions_mut().insert(lane);
    let task = match gateway.threads.runtime(lane) {
        Ok(runtime) => runtime.spawn(next.run(request)),
        Err(e) => return busy_response(format!("cannot start threads: {e}")),
    };
    let result = if changes_rows { task.await } else { AbortOnDropHandle::new(task).await };
    result.unwrap_or_else(|e| busy_response(format!("the request was not finished: {e}")))
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::middleware::from_fn_with_state;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn bulk_writes_run_on_their_own_threads_at_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let describe_thread =
            move || async move { format!("{} {}", std::thread::current().name().unwrap(), nice()) };
        let regular = format!("stela-rest {}", nice());
        let bulk = format!("stela-rest-bulk {}", (nice() + 10).min(19));
        let layer = from_fn_with_state(Gateway::new(|| "".into()), run_on_request_threads);
        let router = axum::Router::new().fallback(describe_thread).layer(layer);
        let streamed = Body::from_stream(futures::stream::empty::<std::io::Result<Vec<u8>>>());
        for (body, expected) in [
            (Body::from("{}"), &regular),
            (Body::from(vec![b' '; 1 << 20]), &bulk),
            (streamed, &bulk),
        ] {
            let request = Request::post("/tables/t/rows").body(body).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            assert_eq!(to_bytes(response.into_body(), 100).await.unwrap(), *expected);
        }
    }
}
