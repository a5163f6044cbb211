//! The streams between tablets. A leader opens one to each follower tablet (R4), and sends records as they are in its
//! log.
//!
//! From format level 3 on a stream is a link; with a tablet that is older it is a call of gRPC.
//!
//! All messages of the cores in one direction are collected and sent as one, so batches across partitions and writes
//! form by themselves.

mod frames;
mod link;
mod receive;
mod send;

pub use receive::{serve, serve_links};
pub use send::keep_peers;

use std::time::Duration;

use stela_shard::outbox::{FollowerBox, LeaderBox};

use crate::batch_queue::Gather;

/// The largest message between tablets, bytes; a run of records is much shorter.
pub const MAX_MESSAGE: usize = 64 << 20;
/// The most records in one message, bytes; the rest goes with the next.
pub const FRAME: usize = 1 << 20;
/// A stream on which nothing arrives for this long is given up: a leader asks for permits all the time, and gets them.
const SILENCE: Duration = Duration::from_secs(4);

impl Gather for FollowerBox {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn cut(&mut self) -> Self {
        self.cut()
    }
}

impl Gather for LeaderBox {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn cut(&mut self) -> Self {
        self.cut()
    }
}
