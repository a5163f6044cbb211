//! A worker's end of its [control] socket.
//!
//! The calls block, because DataFusion reserves memory synchronously. If the server is gone, the worker exits.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::control::{self, TERMINATED_STATUS, ToServer, ToWorker};
use crate::session::{Canceller, Host};

/// The sending half, which all threads share.
#[derive(Debug)]
pub struct Channel {
    socket: Mutex<UnixStream>,
    lease_replies: Mutex<mpsc::Receiver<bool>>,
}

/// The receiving half.
pub struct Inbox {
    socket: BufReader<UnixStream>,
    lease_replies: mpsc::Sender<bool>,
}

/// Opens the socket that the server has passed as standard output.
pub fn open() -> io::Result<(Arc<Channel>, Inbox)> {
    let socket = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(false)?;

    let (sender, receiver) = mpsc::channel();
    let inbox = Inbox { socket: BufReader::new(socket.try_clone()?), lease_replies: sender };
    let channel = Channel { socket: Mutex::new(socket), lease_replies: Mutex::new(receiver) };
    Ok((Arc::new(channel), inbox))
}

impl Channel {
    pub fn send(&self, message: &ToServer) {
        if self.socket.lock().write_all(&control::encode(message)).is_err() {
            std::process::exit(TERMINATED_STATUS);
        }
    }

    /// Requests a share of the server's memory pool, and returns whether it is granted.
    pub fn lease(&self, bytes: usize) -> bool {
        let replies = self.lease_replies.lock();
        self.send(&ToServer::Lease { bytes });
        replies.recv().unwrap_or(false)
    }
}

impl Inbox {
    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Handles all further messages on a new thread, because the session's thread may be computing.
    pub fn dispatch_in_background(
        mut self,
        channel: Arc<Channel>,
        host: Arc<dyn Host>,
        canceller: Canceller,
        shutdown: CancellationToken,
    ) -> io::Result<()> {
        let dispatch = move || {
            while let Ok(message) = self.receive() {
                match message {
                    ToWorker::Cancel => {
                        canceller.cancel();
                        channel.send(&ToServer::Cancelled);
                    }
                    ToWorker::Shutdown => shutdown.cancel(),
                    ToWorker::Terminate(reason) => host.terminate(reason),
                    ToWorker::Leased { is_granted } => {
                        self.lease_replies.send(is_granted).expect("the channel has the receiver");
                    }
                }
            }
            std::process::exit(TERMINATED_STATUS);
        };
        std::thread::Builder::new().name("control".into()).spawn(dispatch).map(drop)
    }
}
