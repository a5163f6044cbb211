//! A minimal brpc server.
//!
//! **Invariants**
//! * Calls start in arrival order, run concurrently, and are answered as soon as they finish.
//! * A started call always finishes. Neither a lost connection nor a server shutdown interrupts it.
//! * Connections, calls and frame memory are limited. At the connection limit, the connection that has been idle
//!   longest is closed; otherwise connections may idle forever, as that of a leader without new entries does. At the
//!   other limits, reading pauses.
//! * A frame reserves shared memory only after its first bytes have arrived, and releases it after a timeout if the
//!   rest does not follow.
//! * A peer that sends invalid frames or does not read its responses is disconnected.

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::frame::{self, Frame};
use super::messages::{Request, Response, RpcMeta, SERVICE};

/// The connection limit. A tablet opens only a few.
pub(crate) const MAX_CONNECTIONS: usize = 256;
/// The limit on concurrent calls per connection. A tablet makes one call at a time for each partition.
const MAX_CALLS_PER_CONNECTION: usize = 4096;
/// The memory budget for frames that are being received or processed.
const MEMORY_BUDGET_BYTES: usize = 4 * frame::MAX_FRAME_BYTES;
/// The memory charged per call in addition to its frame.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// How much of a frame must have arrived before memory is reserved for the rest.
const INITIAL_READ_BYTES: usize = 16 << 10;
/// The timeout for receiving the rest of a started frame, and for sending a response.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for an evicted connection to close before evicting another one.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An RPC service.
pub trait Service: Send + Sync + 'static {
    /// The service name that requests must specify.
    const NAME: &'static str = SERVICE;

    /// Whether a connection from this address is accepted.
    fn accepts(&self, _from: IpAddr) -> bool {
        true
    }

    /// Whether a connection with this authentication data may make calls.
    fn authenticates(&self, _authentication: Option<&[u8]>) -> bool {
        true
    }

    /// Starts a call. The returned future yields the encoded response.
    fn call(
        self: Arc<Self>,
        method: String,
        request: Bytes,
        attachment: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static;
}

/// An RPC-level error, which is returned instead of the method's response.
#[derive(Debug)]
pub struct Failure {
    code: i32,
    text: String,
}

impl Failure {
    // The error codes are brpc's.
    fn no_service(name: &str) -> Self {
        Self { code: 1001, text: format!("there is no service {name:?}") }
    }

    /// Returns the failure for a method that the service does not have.
    pub fn no_method(name: &str) -> Self {
        Self { code: 1002, text: format!("there is no method {name:?}") }
    }

    /// Returns the failure for a request that cannot be decoded.
    pub fn bad_request(reason: &impl ToString) -> Self {
        Self { code: 1003, text: format!("the request cannot be read: {}", reason.to_string()) }
    }
}

/// Serves calls until `stop` completes, and then finishes the calls in progress.
pub async fn serve<S: Service>(
    listener: TcpListener,
    service: Arc<S>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut stop = pin!(stop);
    let mut connections = ConnectionSet::default();
    let memory = Arc::new(Semaphore::new(MEMORY_BUDGET_BYTES));

    let result = loop {
        let accepted = tokio::select! {
            () = &mut stop => break Ok(()),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((_, from)) if !service.accepts(from.ip().to_canonical()) => {}
            Ok((stream, _)) => {
                tokio::select! {
                    () = &mut stop => break Ok(()),
                    () = connections.ensure_capacity() => {}
                }
                connections
                    .add(|state| serve_connection(stream, service.clone(), memory.clone(), state));
            }
            // The socket is not listening.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => break Err(e),
            // The peer has aborted, or the system is short of resources.
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    };

    drop(listener);
    connections.shut_down().await;
    result
}

/// The open connections.
#[derive(Default)]
struct ConnectionSet {
    tasks: JoinSet<()>,
    states: Vec<(AbortHandle, Arc<ConnectionState>)>,
}

/// The state shared between a connection and the server.
struct ConnectionState {
    /// The arrival time of the last frame.
    last_frame: Mutex<Instant>,
    /// Tells the connection to stop reading.
    close: Notify,
}

impl ConnectionSet {
    fn add<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        run: impl FnOnce(Arc<ConnectionState>) -> F,
    ) {
        let state = Arc::new(ConnectionState {
            last_frame: Mutex::new(Instant::now()),
            close: Notify::new(),
        });
        self.states.push((self.tasks.spawn(run(state.clone())), state));
    }

    /// Evicts the longest-idle connections until a new one fits.
    async fn ensure_capacity(&mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            self.states.retain(|(task, _)| !task.is_finished());
            if self.tasks.len() < MAX_CONNECTIONS {
                return;
            }

            // An evicted connection first finishes its calls, so the wait for it is limited.
            let idlest = self
                .states
                .iter()
                .enumerate()
                .min_by_key(|(_, (_, state))| *state.last_frame.lock());
            if let Some(i) = idlest.map(|(i, _)| i) {
                let (_, state) = self.states.swap_remove(i);
                state.close.notify_one();
            }
            let _ = timeout(EVICTION_TIMEOUT, self.tasks.join_next()).await;
        }
    }

    async fn shut_down(mut self) {
        for (_, state) in &self.states {
            state.close.notify_one();
        }
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn serve_connection<S: Service>(
    stream: TcpStream,
    service: Arc<S>,
    memory: Arc<Semaphore>,
    state: Arc<ConnectionState>,
) {
    let _ = stream.set_nodelay(true); // small answers would be delayed without it
    let (read, write) = stream.into_split();
    let mut incoming =
        FrameReader { read, buffer: BytesMut::with_capacity(INITIAL_READ_BYTES), memory };
    let write = Arc::new(tokio::sync::Mutex::new(write));
    let mut calls = JoinSet::new();

    let read_loop = async {
        let mut is_authenticated = false;
        while let Ok((frame, permit)) = incoming.next().await {
            *state.last_frame.lock() = Instant::now();
            let Frame { meta, body, attachment } = frame;
            let Some(request) = meta.request else { return };

            // Only the first request of a connection carries credentials.
            is_authenticated =
                is_authenticated || service.authenticates(meta.authentication_data.as_deref());
            if !is_authenticated {
                return;
            }

            // Reading pauses while the connection is at its limit of calls.
            while calls.try_join_next().is_some() {}
            if calls.len() >= MAX_CALLS_PER_CONNECTION {
                calls.join_next().await;
            }

            let result = dispatch(&service, request, meta.compress_type, (body, attachment));
            let write = write.clone();
            let state = state.clone();
            calls.spawn(async move {
                let response = encode_response(meta.correlation_id, result.await);
                if !matches!(timeout(FRAME_TIMEOUT, send(&write, &response)).await, Ok(Ok(()))) {
                    state.close.notify_one();
                }
                drop(permit);
            });
        }
    };

    // However reading ends, the calls that have started still finish.
    tokio::select! {
        () = read_loop => {}
        () = state.close.notified() => {}
    }
    while calls.join_next().await.is_some() {}
}

/// Starts a call, if the request names this service and is not compressed.
fn dispatch<S: Service>(
    service: &Arc<S>,
    request: Request,
    compress_type: i32,
    (body, attachment): (Bytes, Bytes),
) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + use<S> {
    let started = if request.service_name != S::NAME {
        Err(Failure::no_service(&request.service_name))
    } else if compress_type != 0 {
        Err(Failure::bad_request(&"it is compressed"))
    } else {
        Ok(service.clone().call(request.method_name, body, attachment))
    };
    async move { started?.await }
}

fn encode_response(correlation_id: i64, result: Result<Vec<u8>, Failure>) -> BytesMut {
    let (response, body) = match result {
        Ok(body) => (Response::default(), body),
        Err(Failure { code, text }) => (Response { error_code: code, error_text: text }, vec![]),
    };
    let meta = RpcMeta { response: Some(response), correlation_id, ..RpcMeta::default() };
    let mut encoded = BytesMut::new();
    frame::encode_frame(&meta, &body, &mut encoded);
    encoded
}

async fn send(write: &tokio::sync::Mutex<OwnedWriteHalf>, response: &[u8]) -> io::Result<()> {
    write.lock().await.write_all(response).await
}

/// Reads the frames of one connection.
struct FrameReader {
    read: OwnedReadHalf,
    buffer: BytesMut,
    memory: Arc<Semaphore>,
}

impl FrameReader {
    /// Returns the next frame, and the memory permit to hold until it is answered. An error closes the connection.
    async fn next(&mut self) -> io::Result<(Frame, OwnedSemaphorePermit)> {
        let invalid_data = |e| io::Error::new(io::ErrorKind::InvalidData, e);

        // A connection may idle between frames, so the timeout starts with the first byte.
        self.fill_to(1).await?;
        let length = timeout(FRAME_TIMEOUT, async {
            loop {
                if let Some(length) = frame::frame_length(&self.buffer).map_err(invalid_data)? {
                    self.fill_to(length.min(INITIAL_READ_BYTES)).await?;
                    return Ok::<_, io::Error>(length);
                }
                self.fill_to(self.buffer.len() + 1).await?;
            }
        });
        let length = length.await??;

        let cost = u32::try_from(length + CALL_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let permit =
            self.memory.clone().acquire_many_owned(cost).await.map_err(io::Error::other)?;
        timeout(FRAME_TIMEOUT, self.fill_to(length)).await??;
        let frame = frame::decode_frame(&mut self.buffer).map_err(invalid_data)?;

        // Start a new buffer, so that the frame's allocation is freed together with the frame.
        let leftover =
            std::mem::replace(&mut self.buffer, BytesMut::with_capacity(INITIAL_READ_BYTES));
        self.buffer.extend_from_slice(&leftover);
        Ok((frame.ok_or(io::ErrorKind::UnexpectedEof)?, permit))
    }

    /// Reads until the buffer holds at least `length` bytes.
    async fn fill_to(&mut self, length: usize) -> io::Result<()> {
        while self.buffer.len() < length {
            let missing = length - self.buffer.len();
            self.buffer.reserve(missing);
            if self.read.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
