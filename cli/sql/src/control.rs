//! The messages between the server and a worker, each of which is one line of JSON.
//!
//! Both processes run the same executable, so the format needs no version.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::session::Interruption;

/// The exit status of a worker that has ended its session abruptly. One that cannot start exits with 1.
pub const TERMINATED_STATUS: i32 = 3;

/// Identifies a connection in a cancel request. Both halves are random.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CancelKey {
    pub process_id: i32,
    pub secret: i32,
}

/// The first message to a worker, which describes a verified login.
#[derive(Serialize, Deserialize)]
pub struct Login {
    pub user: String,
    pub secret: Secret,
    pub database: String,
    /// The parameters of the startup message.
    pub settings: Vec<(String, String)>,
    pub key: CancelKey,
    /// The rest of the login timeout.
    pub timeout: Duration,
    /// Whether the worker's socket leads to the server, which terminates TLS, instead of to the client.
    pub is_relayed: bool,
    /// The bytes that the server has read beyond the client's password.
    pub unread: Vec<u8>,
}

/// A later message to a worker.
#[derive(Serialize, Deserialize)]
pub enum ToWorker {
    /// Cancels the running statement.
    Cancel,
    /// Ends the session as soon as it is idle.
    Shutdown,
    /// Ends the session immediately.
    Terminate(Interruption),
    /// Answers [`ToServer::Lease`].
    Leased { is_granted: bool },
}

/// A message from a worker.
#[derive(Serialize, Deserialize)]
pub enum ToServer {
    /// Sets the worker's share of the memory pool.
    Lease { bytes: usize },
    /// Answers [`ToWorker::Cancel`].
    Cancelled,
    /// Announces that the worker exits between two messages to the client, who is to be told the reason.
    Terminated(Interruption),
}

/// Returns the line for a message.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("control messages contain no maps");
    line.push(b'\n');
    line
}
