//! The threads that handle HTTP requests. A nameserver does all other work on one thread, which a large JSON body could
//! block for a second.
//!
//! Expensive requests have threads of their own for the same reason, at a lower priority:
//! * A request with a large body runs there from the start, because parsing a body cannot be interrupted.
//! * Any other request moves to the threads for queries once it has reserved much memory or used much CPU time.
//!   Everything on those threads yields frequently, so a page of rows does not wait for a body.

use std::pin::Pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use stela_client::acting_user;
use stela_client::metering::metered;
use stela_client::{Code, Refusal};
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_common::listen::is_bulk_request;
use stela_common::priority::lower_current_thread;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Gateway;
use super::bulk_pacing::BulkPacing;
use super::cpu::{CORES, thread_cpu_time};
use super::memory::RequestMemory;
use super::reply::Failure;

/// A small request may use this much CPU time, plus a share of its duration, which a watch needs.
const MAX_SMALL_CPU_TIME: Duration = Duration::from_millis(3);
const MAX_SMALL_CPU_SHARE: f64 = 0.02;
/// The most CPU time that a request can save up while it is idle.
const MAX_SAVED_CPU_TIME: Duration = Duration::from_millis(5);
const REGULAR_THREADS: usize = 2;
/// Bulk requests and queries each use at most half of the cores. A low priority alone is not enough, because a thread
/// that wakes up may still have to wait until a running one has used its time slice.
static BULK_THREADS: LazyLock<usize> = LazyLock::new(|| (*CORES / 2).clamp(1, REGULAR_THREADS));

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
    queries: LazyRuntime,
    pacing: BulkPacing,
}

impl Threads {
    fn runtime(&self, lane: Lane) -> std::io::Result<&Runtime> {
        match lane {
            Lane::Regular => self.regular.get("stela-rest", REGULAR_THREADS, || {}),
            Lane::Bulk => self.bulk.get("stela-rest-bulk", *BULK_THREADS, lower_current_thread),
        }
    }
}

impl Gateway {
    /// Runs `work` within `memory`. Work of the regular lane moves to the threads for queries once it proves expensive.
    pub(crate) async fn run_metered<T: Send + 'static>(
        &self,
        lane: Lane,
        memory: Arc<RequestMemory>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let mut work = Box::pin(metered(memory.clone(), work));
        if matches!(lane, Lane::Bulk) {
            return Ok(self.threads.pacing.run(work.as_mut()).await);
        }
        self.threads.pacing.on_small_request(Millis::now());

        // The regular client must not be started at a low priority.
        let may_move = || self.regular.is_connected();
        if let Some(done) = run_while_small(work.as_mut(), &memory, may_move).await {
            return Ok(done);
        }

        let runtime =
            self.threads.queries.get("stela-rest-read", *BULK_THREADS, lower_current_thread);
        let runtime = runtime.map_err(|error| threads_error(&error))?;
        AbortOnDropHandle::new(runtime.spawn(work)).await.map_err(|error| unfinished_error(&error))
    }
}

/// Polls `work` until it completes. Returns `None` earlier if it has become expensive and `may_move`.
async fn run_while_small<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    memory: &RequestMemory,
    may_move: impl Fn() -> bool,
) -> Option<T> {
    let mut allowance = MAX_SMALL_CPU_TIME;
    let mut counted_until = Instant::now();
    std::future::poll_fn(|context| {
        let before = thread_cpu_time();
        if let Poll::Ready(done) = work.as_mut().poll(context) {
            return Poll::Ready(Some(done));
        }

        // The allowance is a token bucket: elapsed time refills it, and CPU time drains it.
        let cpu_time = thread_cpu_time().saturating_sub(before);
        let now = Instant::now();
        let earned = (now - counted_until).mul_f64(MAX_SMALL_CPU_SHARE);
        counted_until = now;
        allowance = (allowance + earned).min(MAX_SAVED_CPU_TIME).saturating_sub(cpu_time);

        let is_expensive = allowance.is_zero() || memory.is_large();
        if is_expensive && may_move() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}

fn threads_error(error: &std::io::Error) -> Refusal {
    Refusal::new(Code::Busy, format!("cannot start threads: {error}"))
}

fn unfinished_error(error: &tokio::task::JoinError) -> Refusal {
    Refusal::new(Code::Busy, format!("the request was not finished: {error}"))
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
#[derive(Clone, Default)]
pub(crate) struct Disconnected(pub(crate) CancellationToken);

/// Runs a request on the request threads and within the budget, until its caller disconnects, or a read times out or
/// is preempted. Row changes are not aborted, because that could leave a row in only some indexes: a put stops before
/// its next batch, and a deletion completes its key.
pub(crate) async fn run_on_request_threads(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Response {
    let effect = Effect::of(&request);
    let lane = if is_bulk_request(&request) { Lane::Bulk } else { Lane::Regular };
    let account = request.extensions().get::<Account>().cloned().unwrap_or_default();
    let timeout = account.query_timeout();

    let disconnected = CancellationToken::new();
    request.extensions_mut().insert(Disconnected(disconnected.clone()));
    request.extensions_mut().insert(lane);
    let _on_disconnect = disconnected.drop_guard();

    let memory = RequestMemory::new(account);
    let own_gateway = gateway.clone();
    let run = async move {
        let served = own_gateway.run_metered(lane, memory.clone(), next.run(request));
        let response = tokio::select! {
            biased;
            response = served => response?,
            refusal = memory.preempted(), if matches!(effect, Effect::Reads) => return Err(refusal),
        };
        Ok(memory.charge_response(response))
    };
    let task = match gateway.threads.runtime(lane) {
        Ok(runtime) => runtime.spawn(acting_user::scope(acting_user::current(), run)),
        Err(error) => return Failure::from(threads_error(&error)).into_response(),
    };

    let joined = match effect {
        Effect::ChangesRows => task.await,
        Effect::ChangesMetadata => AbortOnDropHandle::new(task).await,
        Effect::Reads => {
            let timed = tokio::time::timeout(timeout, AbortOnDropHandle::new(task)).await;
            timed.unwrap_or_else(|_| Ok(Err(timeout_error(timeout))))
        }
    };
    let result = joined.unwrap_or_else(|error| Err(unfinished_error(&error)));
    result.unwrap_or_else(|refusal| Failure::from(refusal).into_response())
}

/// What a request does, which decides when it may be aborted.
#[derive(Clone, Copy)]
enum Effect {
    Reads,
    ChangesRows,
    ChangesMetadata,
}

impl Effect {
    fn of(request: &Request) -> Self {
        let ends_with = |end: &str| request.uri().path().ends_with(end);
        match *request.method() {
            Method::GET | Method::HEAD => Self::Reads,
            Method::POST if ends_with("/features") => Self::Reads,
            Method::PUT => Self::ChangesRows,
            Method::POST | Method::DELETE if ends_with("/rows") || ends_with("/write") => {
                Self::ChangesRows
            }
            _ => Self::ChangesMetadata,
        }
    }
}

fn timeout_error(timeout: Duration) -> Refusal {
    let text = format!(
        "the request was aborted after {} s: read fewer rows, or raise --query_timeout",
        timeout.as_secs()
    );
    Refusal::new(Code::Busy, text)
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::middleware::from_fn_with_state;
    use stela_client::metering::{Pacer, Reserved};
    use stela_common::budget::{Budget, Stage};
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

    #[tokio::test]
    async fn work_stops_being_small_when_it_has_used_much_cpu_time_or_memory() {
        let is_small = async |work: futures::future::BoxFuture<'static, ()>| {
            let memory = RequestMemory::new(Account::default());
            let work = std::pin::pin!(metered(memory.clone(), work));
            run_while_small(work, &memory, || true).await.is_some()
        };
        let reserve =
            |bytes| Box::pin(async move { Reserved::default().resize(bytes).await.unwrap() });
        let compute = async {
            let mut pacer = Pacer::default();
            loop {
                pacer.tick().await;
            }
        };

        assert!(is_small(reserve(100 << 10)).await);
        assert!(!is_small(reserve(8 << 20)).await);
        assert!(!is_small(Box::pin(compute)).await);
    }

    #[tokio::test]
    async fn a_read_that_is_long_beyond_its_share_is_aborted_for_another_user() {
        let budget = Arc::new(Budget::default());
        let _held = budget.account("kim", None).charge(budget.limit() / 2);
        let _more = budget.account("lee", None).charge(budget.limit() / 4);

        let (overdrawn, mut is_overdrawn) = tokio::sync::mpsc::unbounded_channel();
        let endless = move || async move {
            Reserved::default().resize(200 << 20).await.unwrap();
            overdrawn.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let layer = from_fn_with_state(Gateway::new(|| "".into()), run_on_request_threads);
        let router = axum::Router::new().fallback(endless).layer(layer);

        let request = Request::get("/tables/t/rows").extension(budget.account("ada", None));
        let response = tokio::spawn(router.oneshot(request.body(Body::empty()).unwrap()));
        is_overdrawn.recv().await.unwrap();

        let moderate = budget.account("bob", None).for_http().reservation(Stage::Gateway);
        moderate.grow_to(40 << 20).await.unwrap();

        let body = to_bytes(response.await.unwrap().unwrap().into_body(), 1000).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains("aborted for another user"));
    }

    #[tokio::test]
    async fn a_read_is_aborted_at_the_query_timeout() {
        let budget = Arc::new(Budget::default());
        budget.set_query_timeout(Duration::from_millis(1));
        let endless = std::future::pending::<()>;
        let layer = from_fn_with_state(Gateway::new(|| "".into()), run_on_request_threads);
        let router = axum::Router::new().fallback(endless).layer(layer);
        let request = Request::get("/tables/t/rows").extension(budget.account("ada", None));

        let response = router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();

        let body = to_bytes(response.into_body(), 1000).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains("--query_timeout"));
    }
}
