//! Runs the [worker](crate::worker) of a connection, and tells the client if that has to end.
//!
//! A worker uses a plaintext socket directly. The state of TLS cannot move to another process, so an encrypted
//! connection is relayed.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

use super::registry::Registration;
use super::revocation::Revocation;
use crate::control::{self, Login, ToServer, ToWorker};
use crate::error::{SqlError, sqlstate};
use crate::protocol::backend::Writer;
use crate::protocol::frontend::Reader;
use crate::session::Interruption;

/// The server's side of one session.
pub struct Supervisor {
    pub login: Login,
    pub revocation: Revocation,
    pub registration: Registration,
    pub shutdown: CancellationToken,
}

impl Supervisor {
    /// Runs the session on a plaintext socket.
    pub async fn hand_over(
        mut self,
        socket: std::net::TcpStream,
        write_timeout: Duration,
    ) -> io::Result<()> {
        let Err(error) = self.run_worker(socket.try_clone()?.into()).await else { return Ok(()) };
        Writer::new(TcpStream::from_std(socket)?, write_timeout).close_with(error).await
    }

    /// Runs the session on an encrypted connection.
    pub async fn relay(mut self, reader: Reader, mut writer: Writer) -> io::Result<()> {
        let (own_end, worker_end) = UnixStream::pair()?;
        let worker = self.run_worker(worker_end.into_std()?.into());
        let (outcome, copied) = tokio::join!(worker, copy_both_ways(reader, &mut writer, own_end));

        copied?;
        match outcome {
            Ok(()) => writer.close().await,
            Err(error) => writer.close_with(error).await,
        }
    }

    /// Runs a worker until it exits. Fails with the error that the client has yet to receive.
    async fn run_worker(&mut self, socket: OwnedFd) -> Result<(), SqlError> {
        let (mut worker, control) =
            spawn_worker(socket).map_err(|error| startup_error(&error.to_string()))?;

        // Closing the control socket ends the worker, and only its exit frees its memory.
        let termination = self.answer_worker(control).await;
        let status = worker.wait().await;
        self.registration.lease(0);

        let user = self.login.user.as_str();
        if let Some(reason) = termination {
            tracing::warn!(user, ?reason, "terminated a session");
            return Err(reason.fatal_error());
        }
        match status {
            Ok(status) if !status.success() => {
                tracing::warn!(user, %status, "the process of a session failed");
                crash_error(status).map_or(Ok(()), Err)
            }
            _ => Ok(()),
        }
    }

    /// Exchanges control messages until the worker exits. Returns the reason if it has terminated its session.
    async fn answer_worker(&mut self, mut control: UnixStream) -> Option<Interruption> {
        let (input, mut output) = control.split();
        let mut lines = BufReader::new(input).lines();
        output.write_all(&control::encode(&self.login)).await.ok()?;

        let mut pending_cancel = None;
        let mut is_shutting_down = false;
        let mut is_revoked = false;
        loop {
            let message = tokio::select! {
                line = lines.next_line() => match serde_json::from_str(&line.ok()??).ok()? {
                    ToServer::Lease { bytes } => ToWorker::Leased { is_granted: self.registration.lease(bytes) },
                    ToServer::Cancelled => {
                        pending_cancel = None;
                        continue;
                    }
                    ToServer::Terminated(reason) => return Some(reason),
                },
                request = self.registration.next_cancel_request(), if pending_cancel.is_none() => {
                    pending_cancel = Some(request);
                    ToWorker::Cancel
                }
                () = self.revocation.cancelled(), if !is_revoked => {
                    is_revoked = true;
                    ToWorker::Terminate(Interruption::LoginRevoked)
                }
                () = self.shutdown.cancelled(), if !is_shutting_down => {
                    is_shutting_down = true;
                    ToWorker::Shutdown
                }
            };

            // If the worker has exited, its last message remains to be read.
            let _ = output.write_all(&control::encode(&message)).await;
        }
    }
}

/// Starts a worker with the server's flags, and returns it with its control socket.
fn spawn_worker(socket: OwnedFd) -> io::Result<(Child, UnixStream)> {
    let (control, worker_end) = UnixStream::pair()?;

    // This path names the running executable even after an upgrade has replaced its file.
    let worker = Command::new("/proc/self/exe")
        .arg0("stela-sql")
        .arg("--worker")
        .args(std::env::args_os().skip(1))
        // glibc can return all free memory to the system only from its main arena.
        .env("MALLOC_ARENA_MAX", "1")
        .stdin(socket)
        .stdout(OwnedFd::from(worker_end.into_std()?))
        // Ctrl-C must reach only the server, which lets running statements finish.
        .process_group(0)
        .spawn()?;
    Ok((worker, control))
}

fn startup_error(cause: &str) -> SqlError {
    let message =
        format!("cannot start a session: {cause}; see the server's log, ulimit -u and ulimit -n");
    SqlError::new(sqlstate::INSUFFICIENT_RESOURCES, message)
}

/// Returns the error for a failed worker. One that was killed may have sent half of a message, so it has none.
fn crash_error(status: ExitStatus) -> Option<SqlError> {
    // A failed allocation and a stack overflow both abort the process.
    if status.signal() == Some(Signal::ABORT.as_raw()) {
        return Some(Interruption::OutOfMemory.fatal_error());
    }
    (status.code() == Some(1)).then(|| startup_error("its process has failed"))
}

/// Copies between the client and the worker, until the worker closes its socket or the client stops reading.
async fn copy_both_ways(
    reader: Reader,
    writer: &mut Writer,
    mut worker: UnixStream,
) -> io::Result<()> {
    let (from_worker, mut to_worker) = worker.split();
    let requests = async {
        // However the copying ends, the worker is to see a disconnection.
        let _ = tokio::io::copy(&mut reader.into_stream(), &mut to_worker).await;
        let _ = to_worker.shutdown().await;
        std::future::pending().await
    };

    tokio::select! {
        outcome = writer.forward(from_worker) => outcome,
        never = requests => never,
    }
}
