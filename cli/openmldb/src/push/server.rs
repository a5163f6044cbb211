//! Accepts connections and answers the calls on them.
//!
//! **Invariants**
//! * Calls begin in the order in which they arrive, run at the same time, and are answered as soon as they end.
//! * What has begun ends: neither a lost connection nor the end of the server interrupts a call.
//! * Connections, calls and the memory for their frames are limited. At the limit of connections, the one that has been
//!   silent for longest is closed; otherwise they may be silent for ever, as that of a leader without news is. At the
//!   other limits, nothing more is read.
//! * A frame takes part of the common memory only after its first bytes have arrived, and not for long if the rest does
//!   not come.
//! * Whoever sends no frames, or does not read the answers, loses the connection.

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

/// The most connections. A tablet opens one, or a few.
pub(crate) const CONNECTIONS: usize = 256;
/// The most calls that run on one connection. A tablet makes one at a time for each partition.
const CALLS: usize = 4096;
/// The most bytes in frames that are being received or answered.
const MEMORY: usize = 4 * frame::LONGEST;
/// What a call takes besides its frame.
const CALL: usize = 4 << 10;
/// How much of a frame must have arrived before room is made for the rest.
const PIECE: usize = 16 << 10;
/// How long a frame may take to arrive once it has begun, and an answer to be taken.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection may take to end before another one is closed, too.
const MAKES_ROOM: Duration = Duration::from_secs(1);
/// The pause after an error of the system before the next attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// What is called.
pub trait Service: Send + Sync + 'static {
    /// Its name.
    const NAME: &'static str = SERVICE;

    /// Whether a connection from this address is accepted.
    fn accepts(&self, _from: IpAddr) -> bool {
        true
    }

    /// Whether calls are answered on a connection that begins with this.
    fn admits(&self, _authentication: Option<&[u8]>) -> bool {
        true
    }

    /// Begins a call. What it returns gives the encoded answer.
    fn call(
        self: Arc<Self>,
        method: String,
        request: Bytes,
        attachment: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static;
}

/// A call that gets no answer of its method.
#[derive(Debug)]
pub struct Failure {
    code: i32,
    text: String,
}

impl Failure {
    // The numbers are brpc's.
    fn no_service(name: &str) -> Self {
        Self { code: 1001, text: format!("there is no service {name:?}") }
    }

    /// Returns the failure for a method that the service does not have.
    pub fn no_method(name: &str) -> Self {
        Self { code: 1002, text: format!("there is no method {name:?}") }
    }

    /// Returns the failure for a request that cannot be decoded.
    pub fn bad_request(why: &impl ToString) -> Self {
        Self { code: 1003, text: format!("the request cannot be read: {}", why.to_string()) }
    }
}

/// Answers calls until `stop`, and then those that have begun.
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
                open.add(|signs| connection(stream, service.clone(), memory.clone(), signs));
            }
            // It does not listen at all.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => break Err(e),
            // The other side has given up, or the system is short of something.
            Err(_) => sleep(PAUSE).await,
        }
    };
    drop(listener);
    open.end().await;
    ended
}

/// The connections that are open.
#[derive(Default)]
struct Open {
    tasks: JoinSet<()>,
    signs: Vec<(AbortHandle, Arc<Signs>)>,
}

/// What a connection and its server tell each other.
struct Signs {
    /// When the last frame came.
    heard: Mutex<Instant>,
    /// Nothing more is to be read.
    close: Notify,
}

impl Open {
    fn add<F: Future<Output = ()> + Send + 'static>(&mut self, run: impl FnOnce(Arc<Signs>) -> F) {
        let signs = Arc::new(Signs { heard: Mutex::new(Instant::now()), close: Notify::new() });
        self.signs.push((self.tasks.spawn(run(signs.clone())), signs));
    }

    /// Waits for room for one connection.
    async fn make_room(&mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            self.signs.retain(|(task, _)| !task.is_finished());
            if self.tasks.len() < CONNECTIONS {
                return;
            }
            let silent = self.signs.iter().enumerate().min_by_key(|(_, (_, s))| *s.heard.lock());
            if let Some(at) = silent.map(|(at, _)| at) {
                let (_, signs) = self.signs.swap_remove(at);
                signs.close.notify_one();
            }
            let _ = timeout(MAKES_ROOM, self.tasks.join_next()).await;
        }
    }

    async fn end(mut self) {
        self.signs.iter().for_each(|(_, signs)| signs.close.notify_one());
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn connection<S: Service>(
    stream: TcpStream,
    service: Arc<S>,
    memory: Arc<Semaphore>,
    signs: Arc<Signs>,
) {
    let _ = stream.set_nodelay(true); // small answers would be delayed without it
    let (read, write) = stream.into_split();
    let mut incoming = Incoming { read, arrived: BytesMut::with_capacity(PIECE), memory };
    let write = Arc::new(tokio::sync::Mutex::new(write));
    let mut calls = JoinSet::new();
    let hear = async {
        let mut admitted = false;
        while let Ok((frame, room)) = incoming.next().await {
            *signs.heard.lock() = Instant::now();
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
            let (write, signs) = (write.clone(), signs.clone());
            calls.spawn(async move {
                let answer = encoded(meta.correlation_id, answer.await);
                if !matches!(timeout(FRAME_TIMEOUT, send(&write, &answer)).await, Ok(Ok(()))) {
                    signs.close.notify_one();
                }
                drop(room);
            });
        }
    };
    tokio::select! {
        () = hear => {}
        () = signs.close.notified() => {}
    }
    while calls.join_next().await.is_some() {}
}

/// Begins a call if there is such a service.
fn begin<S: Service>(
    service: &Arc<S>,
    request: Request,
    compress_type: i32,
    (body, attachment): (Bytes, Bytes),
) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + use<S> {
    let begun = if request.service_name != S::NAME {
        Err(Failure::no_service(&request.service_name))
    } else if compress_type != 0 {
        Err(Failure::bad_request(&"it is compressed"))
    } else {
        Ok(service.clone().call(request.method_name, body, attachment))
    };
    async move { begun?.await }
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

/// The frames that arrive on a connection.
struct Incoming {
    read: OwnedReadHalf,
    arrived: BytesMut,
    memory: Arc<Semaphore>,
}

impl Incoming {
    /// The next frame, and the room that it takes until it has been answered. An error ends the connection.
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
        let room = u32::try_from(length + CALL).unwrap_or(u32::MAX);
        let room = self.memory.clone().acquire_many_owned(room).await.map_err(io::Error::other)?;
        timeout(FRAME_TIMEOUT, self.until(length)).await??;
        let frame = frame::take(&mut self.arrived).map_err(bad)?;
        // The frame keeps its memory for itself.
        let behind = std::mem::replace(&mut self.arrived, BytesMut::with_capacity(PIECE));
        self.arrived.extend_from_slice(&behind);
        Ok((frame.ok_or(io::ErrorKind::UnexpectedEof)?, room))
    }

    /// Reads until there are this many bytes.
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
