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
use super::messages::{Meta, Request, Response, SERVICE};

/// The connection limit. A tablet opens only a few.
pub(crate) const CONNECTIONS: usize = 256;
/// The limit on concurrent calls per connection. A tablet makes one call at a time for each partition.
const CALLS: usize = 4096;
/// The memory budget for frames that are being received or processed.
const MEMORY: usize = 4 * frame::LONGEST;
/// The memory charged per call in addition to its frame.
const CALL: usize = 4 << 10;
/// How much of a frame must have arrived before memory is reserved for the rest.
const PIECE: usize = 16 << 10;
/// The timeout for receiving the rest of a started frame, and for sending a response.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for an evicted connection to close before evicting another one.
const MAKES_ROOM: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

/// An RPC service.
pub trait Service: Send + Sync + 'static {
    /// The service name that requests must specify.
    const NAME: &'static str = SERVICE;

    /// Whether a connection from this address is accepted.
    fn accepts(&self, _from: IpAddr) -> bool {
        true
    }

    /// Whether a connection with this authentication data may make calls.
    fn admits(&self, _authentication: Option<&[u8]>) -> bool {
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
    let mut open = Open::default();
    let memory = Arc::new(Semaphore::new(MEMORY));
    let ended = loop {
        let accepted = tokio::select! {
            () = &mut stop => break Ok(()),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((_, from)) if !service.accepts(from.ip().to_canonical()) => {}
            Ok((stream, _)) => {
                tokio::select! {
                    () = &mut stop => break Ok(()),
                    () = open.make_room() => {}
                }
                open.add(|state| connection(stream, service.clone(), memory.clone(), state));
            }
            // The socket is not listening.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => break Err(e),
            // The peer has aborted, or the system is short of resources.
            Err(_) => sleep(PAUSE).await,
        }
    };
    drop(listener);
    open.end().await;
    ended
}

/// The open connections.
#[derive(Default)]
struct Open {
    tasks: JoinSet<()>,
    signs: Vec<(AbortHandle, Arc<Signs>)>,
}

/// The state shared between a connection and the server.
struct Signs {
    /// The arrival time of the last frame.
    heard: Mutex<Instant>,
    /// Tells the connection to stop reading.
    close: Notify,
}

impl Open {
    fn add<F: Future<Output = ()> + Send + 'static>(&mut self, run: impl FnOnce(Arc<Signs>) -> F) {
        let state = Arc::new(Signs { heard: Mutex::new(Instant::now()), close: Notify::new() });
        self.signs.push((self.tasks.spawn(run(state.clone())), state));
    }

    /// Evicts the longest-idle connections until a new one fits.
    async fn make_room(&mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            self.signs.retain(|(task, _)| !task.is_finished());
            if self.tasks.len() < CONNECTIONS {
                return;
            }
            let idlest = self.signs.iter().enumerate().min_by_key(|(_, (_, s))| *s.heard.lock());
            if let Some(at) = idlest.map(|(at, _)| at) {
                let (_, state) = self.signs.swap_remove(at);
                state.close.notify_one();
            }
            let _ = timeout(MAKES_ROOM, self.tasks.join_next()).await;
        }
    }

    async fn end(mut self) {
        self.signs.iter().for_each(|(_, state)| state.close.notify_one());
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn connection<S: Service>(
    stream: TcpStream,
    service: Arc<S>,
    memory: Arc<Semaphore>,
    state: Arc<Signs>,
) {
    let _ = stream.set_nodelay(true); // small answers would be delayed without it
    let (read, write) = stream.into_split();
    let mut incoming = Incoming { read, arrived: BytesMut::with_capacity(PIECE), memory };
    let write = Arc::new(tokio::sync::Mutex::new(write));
    let mut calls = JoinSet::new();
    let read_loop = async {
        let mut admitted = false;
        while let Ok((frame, permit)) = incoming.next().await {
            *state.heard.lock() = Instant::now();
            let Frame { meta, body, attachment } = frame;
            let Some(request) = meta.request else { return };
            admitted = admitted || service.admits(meta.authentication_data.as_deref());
            if !admitted {
                return;
            }
            while calls.try_join_next().is_some() {}
            if calls.len() >= CALLS {
                calls.join_next().await;
            }
            let answer = begin(&service, request, meta.compress_type, (body, attachment));
            let (write, state) = (write.clone(), state.clone());
            calls.spawn(async move {
                let answer = encoded(meta.correlation_id, answer.await);
                if !matches!(timeout(FRAME_TIMEOUT, send(&write, &answer)).await, Ok(Ok(()))) {
                    state.close.notify_one();
                }
                drop(permit);
            });
        }
    };
    tokio::select! {
        () = read_loop => {}
        () = state.close.notified() => {}
    }
    while calls.join_next().await.is_some() {}
}

/// Starts a call, if the request names this service and is not compressed.
fn begin<S: Service>(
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

fn encoded(correlation_id: i64, answer: Result<Vec<u8>, Failure>) -> BytesMut {
    let (response, body) = match answer {
        Ok(body) => (Response::default(), body),
        Err(Failure { code, text }) => (Response { error_code: code, error_text: text }, vec![]),
    };
    let meta = Meta { response: Some(response), correlation_id, ..Meta::default() };
    let mut encoded = BytesMut::new();
    frame::put(&meta, &body, &mut encoded);
    encoded
}

async fn send(write: &tokio::sync::Mutex<OwnedWriteHalf>, answer: &[u8]) -> io::Result<()> {
    write.lock().await.write_all(answer).await
}

/// Reads the frames of one connection.
struct Incoming {
    read: OwnedReadHalf,
    arrived: BytesMut,
    memory: Arc<Semaphore>,
}

impl Incoming {
    /// Returns the next frame, and the memory permit to hold until it is answered. An error closes the connection.
    async fn next(&mut self) -> io::Result<(Frame, OwnedSemaphorePermit)> {
        let bad = |e| io::Error::new(io::ErrorKind::InvalidData, e);
        self.until(1).await?;
        let length = timeout(FRAME_TIMEOUT, async {
            loop {
                if let Some(length) = frame::length(&self.arrived).map_err(bad)? {
                    self.until(length.min(PIECE)).await?;
                    return Ok::<_, io::Error>(length);
                }
                self.until(self.arrived.len() + 1).await?;
            }
        });
        let length = length.await??;
        let permit = u32::try_from(length + CALL).unwrap_or(u32::MAX);
        let permit =
            self.memory.clone().acquire_many_owned(permit).await.map_err(io::Error::other)?;
        timeout(FRAME_TIMEOUT, self.until(length)).await??;
        let frame = frame::take(&mut self.arrived).map_err(bad)?;
        // Start a new buffer, so that the frame's allocation is freed together with the frame.
        let leftover = std::mem::replace(&mut self.arrived, BytesMut::with_capacity(PIECE));
        self.arrived.extend_from_slice(&leftover);
        Ok((frame.ok_or(io::ErrorKind::UnexpectedEof)?, permit))
    }

    /// Reads until the buffer holds at least `length` bytes.
    async fn until(&mut self, length: usize) -> io::Result<()> {
        while let Some(missing) = length.checked_sub(self.arrived.len()).filter(|n| *n > 0) {
            self.arrived.reserve(missing);
            if self.read.read_buf(&mut self.arrived).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
