//! Replication streams between tablets. A leader opens one stream to each follower tablet (R4), and sends records
//! exactly as they are stored in its log.
//!
//! From format level 3, a stream uses a dedicated connection (a link). Streams to older tablets use gRPC.
//!
//! All pending messages in one direction are sent together, so batching across partitions and writes happens
//! automatically. The protobuf messages call a batch of consecutive records a `Run`.
//!
//! * **Leader**: [`send`] opens the streams and handles the replies. [`frames`] builds each message from the records
//!   that [`batches`] chooses.
//! * **Follower**: [`receive`] validates the records and passes them to the replicas.
//! * **Both**: [`mod@link`] is the transport, [`fragments`] splits and reassembles large records, and [`silence`]
//!   measures how long a peer has been silent. All streams of a tablet share one [`Streams`].

mod batches;
mod fragments;
mod frames;
mod link;
mod receive;
mod send;
mod silence;
mod state;

use std::time::Duration;

use stela_shard::outbox::{FollowerOutbox, LeaderOutbox};

pub(crate) use self::receive::{serve, serve_links};
pub(crate) use self::send::maintain_follower_streams;
pub(crate) use self::state::Streams;
use crate::admission::batch_queue::Batchable;

/// The maximum size of a message between tablets. A batch of records is much smaller.
pub const MAX_PEER_MESSAGE_BYTES: usize = 64 << 20;
/// The maximum size of the records in one message. The rest is sent with the next message.
const MAX_FRAME_BYTES: usize = 1 << 20;
/// A stream that is silent for this long is closed. A healthy stream constantly carries read permit requests and
/// grants.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

impl Batchable for FollowerOutbox {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn take_batch(&mut self) -> Self {
        self.take_batch()
    }
}

impl Batchable for LeaderOutbox {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn take_batch(&mut self) -> Self {
        self.take_batch()
    }
}
