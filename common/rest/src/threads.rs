//! The threads that handle HTTP requests. A nameserver does all other work on one thread, which a large JSON body could
//! block for a second.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use stela_client::{Code, Refusal};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Gateway;
use super::reply::Failure;

/// The request runtime, started by the first request.
#[derive(Default)]
pub(crate) struct Threads(OnceLock<Runtime>);

impl Threads {
    fn runtime(&self) -> std::io::Result<&Runtime> {
        if let Some(runtime) = self.0.get() {
            return Ok(runtime);
        }
        let mut threads = Builder::new_multi_thread();
        let runtime = threads.worker_threads(2).thread_name("stela-rest").enable_all().build()?;
        // If a concurrent request installed its runtime first, shut this one down.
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
        Method::POST | Method::DELETE => request.uri().path().ends_with("/rows"),
        _ => false,
    };
    let disconnected = CancellationToken::new();
    request.extensions_mut().insert(Disconnected(disconnected.clone()));
    let _on_disconnect = disconnected.drop_guard();
    let task = match gateway.threads.runtime() {
        Ok(runtime) => runtime.spawn(next.run(request)),
        Err(e) => return busy_response(format!("cannot start threads: {e}")),
    };
    let result = if changes_rows { task.await } else { AbortOnDropHandle::new(task).await };
    result.unwrap_or_else(|e| busy_response(format!("the request was not finished: {e}")))
}
