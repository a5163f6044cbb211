//! A link, exposed as a stream of incoming messages. Polling the stream also sends the outgoing messages.
//!
//! One task owns a link. It handles everything that has arrived, and then sends all pending messages with one write.
//! With gRPC, three tasks would have to wake each other for the same work.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures::Stream;
use prost::Message;
use stela_shard::frame;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;
use tonic::Status;

use super::{MAX_FRAME_BYTES, MAX_PEER_MESSAGE_BYTES};

/// The minimum free space in the read buffer. After receiving this much, the link also sends its pending messages.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// While a message takes longer than this to arrive, both sides get an empty message at this interval. Their timeouts
/// therefore measure progress in bytes rather than in complete messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// A connection on which this side sends what `out` yields, and receives messages of the type `In`.
pub struct Link<Io, Out, In> {
    io: Io,
    out: Out,
    /// Whether `out` has ended. The link closes once everything has been sent.
    out_finished: bool,
    read_buffer: BytesMut,
    /// The bytes received since this side last tried to send.
    unanswered: usize,
    write_buffer: BytesMut,
    is_flushed: bool,
    /// When the partially received message started, or when its progress was last reported.
    partial_since: Option<Instant>,
    _in: PhantomData<fn() -> In>,
}

impl<Io, Out, In> Link<Io, Out, In> {
    pub fn new(io: Io, out: Out) -> Self {
        Self {
            io,
            out,
            out_finished: false,
            read_buffer: BytesMut::new(),
            unanswered: 0,
            write_buffer: BytesMut::new(),
            is_flushed: true,
            partial_since: None,
            _in: PhantomData,
        }
    }
}

impl<Io, Out, In> Link<Io, Out, In>
where
    Io: AsyncRead + AsyncWrite + Unpin,
    Out: Stream<Item: Message + Default> + Unpin,
    In: Message + Default,
{
    /// Sends the pending messages. Returns `Ready` when the link is finished.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        loop {
            // Messages are collected first, so that one write carries many of them.
            while !self.out_finished && self.write_buffer.len() < MAX_FRAME_BYTES {
                match Pin::new(&mut self.out).poll_next(cx) {
                    Poll::Ready(Some(message)) => frame::put(&message, &mut self.write_buffer),
                    Poll::Ready(None) => self.out_finished = true,
                    Poll::Pending => break,
                }
            }

            if self.write_buffer.is_empty() {
                if !self.is_flushed {
                    ready!(Pin::new(&mut self.io).poll_flush(cx))?;
                    self.is_flushed = true;
                }
                return if self.out_finished { Poll::Ready(Ok(())) } else { Poll::Pending };
            }

            let sent_bytes = ready!(Pin::new(&mut self.io).poll_write(cx, &self.write_buffer))?;
            if sent_bytes == 0 {
                return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
            }
            self.write_buffer.advance(sent_bytes);
            self.is_flushed = false;
        }
    }

    /// Polls for the next message. Returns `None` if the peer closed the connection.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<In, Status>>> {
        let mut has_read = false;
        loop {
            let message = frame::take(&mut self.read_buffer, MAX_PEER_MESSAGE_BYTES);
            if let Some(message) = message.map_err(|e| Status::aborted(e.to_string())).transpose() {
                self.partial_since = None;
                return Poll::Ready(Some(message));
            }

            // A message that arrives slowly is reported to both sides as progress, with an empty message.
            if has_read
                && self.partial_since.get_or_insert_with(Instant::now).elapsed()
                    >= PROGRESS_INTERVAL
            {
                self.partial_since = Some(Instant::now());
                if self.write_buffer.is_empty() {
                    frame::put(&Out::Item::default(), &mut self.write_buffer);
                }
                return Poll::Ready(Some(Ok(In::default())));
            }

            self.read_buffer.reserve(READ_BUFFER_BYTES);
            let read_bytes =
                ready!(poll_read_buf(Pin::new(&mut self.io), cx, &mut self.read_buffer))?;
            if read_bytes == 0 {
                return Poll::Ready(None);
            }
            self.unanswered += read_bytes;
            has_read = true;
        }
    }
}

impl<Io, Out, In> Stream for Link<Io, Out, In>
where
    Io: AsyncRead + AsyncWrite + Unpin,
    Out: Stream<Item: Message + Default> + Unpin,
    In: Message + Default,
{
    type Item = Result<In, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();

        // A peer that sends continuously must not starve the replies to it.
        let must_send = this.unanswered >= READ_BUFFER_BYTES;
        if !must_send && let Poll::Ready(message) = this.poll_receive(cx) {
            return Poll::Ready(message);
        }

        this.unanswered = 0;
        if this.poll_send(cx)?.is_ready() {
            return Poll::Ready(None);
        }
        if must_send { this.poll_receive(cx) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::{StreamExt as _, future, stream};
    use stela_proto::replication::{ToFollower, ToLeader};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::sync::Notify;

    use super::*;

    type ToFollowers<Io, Out> = Link<Io, Out, ToLeader>;
    type ToLeaders<Io, Out> = Link<Io, Out, ToFollower>;

    fn asked(time: u64) -> ToFollower {
        ToFollower { asked_at: time, ..ToFollower::default() }
    }

    fn granted(time: u64) -> ToLeader {
        ToLeader { granted: time, ..ToLeader::default() }
    }

    #[tokio::test]
    async fn both_sides_receive_all_messages_in_order() {
        const MANY: u64 = 20_000;
        let (near, far) = duplex(1000);
        let leader =
            ToFollowers::new(near, stream::iter((0..MANY).map(asked)).chain(stream::pending()));
        let follower =
            ToLeaders::new(far, stream::iter((0..MANY).map(granted)).chain(stream::pending()));

        let remaining = Cell::new(2 * MANY);
        let finished = Notify::new();
        let receive = |time: u64, next: &mut u64| {
            assert_eq!(time, *next);
            *next += 1;
            remaining.set(remaining.get() - 1);
            if remaining.get() == 0 {
                finished.notify_one();
            }
            future::ready(())
        };

        let mut up = 0;
        let mut down = 0;
        tokio::select! {
            () = leader.for_each(|message| receive(message.unwrap().granted, &mut up)) => panic!("it has ended"),
            () = follower.for_each(|message| receive(message.unwrap().asked_at, &mut down)) => panic!("it has ended"),
            () = finished.notified() => {}
        }
    }

    #[tokio::test]
    async fn continuous_sender_still_gets_replies() {
        let (mut peer, own) = duplex(1000);
        // Zeros are empty messages.
        let io = tokio::io::join(tokio::io::repeat(0), own);
        let mut link = ToLeaders::new(io, stream::iter([granted(7)]).chain(stream::pending()));
        for _ in 0..MAX_FRAME_BYTES {
            assert_eq!(link.next().await.unwrap().unwrap(), ToFollower::default());
        }
        let mut answer = [0; 7];
        peer.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer, [0, 0, 0, 0, 2, 5 << 3, 7]);
    }

    #[tokio::test]
    async fn link_ends_on_output_end_disconnect_or_garbage() {
        let (near, far) = duplex(1000);
        let mut leader = ToFollowers::new(near, stream::iter([asked(7)]));
        assert!(leader.next().await.is_none());
        drop(leader);
        let mut follower = ToLeaders::new(far, stream::pending::<ToLeader>());
        assert_eq!(follower.next().await.unwrap().unwrap(), asked(7));
        assert!(follower.next().await.is_none());

        let (mut near, far) = duplex(1000);
        near.write_all(b"HTTP/1.1 404 Not Found\r\n").await.unwrap();
        let mut follower = ToLeaders::new(far, stream::pending::<ToLeader>());
        assert!(follower.next().await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_message_is_progress_for_both_sides() {
        use stela_proto::replication::{Run, ToFollower, ToLeader};
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let large = ToFollower {
            runs: vec![Run { records: vec![7; 20_000].into(), ..Run::default() }],
            ..ToFollower::default()
        };
        let mut encoded = BytesMut::new();
        frame::put(&large, &mut encoded);

        let (near, mut far) = tokio::io::duplex(1 << 16);
        let sender = tokio::spawn(async move {
            for chunk in encoded.chunks(1000) {
                far.write_all(chunk).await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            far.read(&mut [0; 1000]).await.unwrap()
        });

        let mut link = Link::<_, _, ToFollower>::new(near, futures::stream::pending::<ToLeader>());
        let mut next = async || {
            tokio::time::timeout(Duration::from_secs(3), futures::StreamExt::next(&mut link)).await
        };
        while next().await.expect("the link was silent").unwrap().unwrap() != large {}
        assert!(sender.await.unwrap() > 0, "the sender heard nothing");
    }
}
