//! The threads on which requests are handled. A nameserver has one thread for everything else, and rows in JSON may
//! take it a second.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use stela_client::{Code, Refusal};
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

use super::Gateway;
use super::reply::Failure;

/// The threads, which start with the first request.
#[derive(Default)]
pub(crate) struct Threads(OnceLock<Runtime>);

impl Threads {
    fn runtime(&self) -> std::io::Result<&Runtime> {
        if let Some(runtime) = self.0.get() {
            return Ok(runtime);
        }
        let mut threads = Builder::new_multi_thread();
        let runtime = threads.worker_threads(2).thread_name("stela-rest").enable_all().build()?;
        // If another request was first, these threads end.
        if let Err(other) = self.0.set(runtime) {
            other.shutdown_background();
        }
        self.0.get().ok_or_else(|| std::io::Error::other("no threads"))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Handles a request on these threads. A read ends when its caller goes away; a write is finished.
pub(crate) async fn elsewhere(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let unable = |text: String| Failure::from(Refusal::new(Code::Busy, text)).into_response();
    let is_read = request.method() == Method::GET;
    let task = match gateway.threads.runtime() {
        Ok(runtime) => runtime.spawn(next.run(request)),
        Err(e) => return unable(format!("cannot start threads: {e}")),
    };
    let ended = if is_read { AbortOnDropHandle::new(task).await } else { task.await };
    ended.unwrap_or_else(|e| unable(format!("the request was not finished: {e}")))
}
