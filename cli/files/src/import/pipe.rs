//! Reads from a pipe whose rows may arrive slowly. Format detection uses what has arrived instead of waiting for a full
//! sample.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// How long to wait for more data after the first complete line.
const NEXT_BYTES_WAIT: Duration = Duration::from_secs(1);
/// The size of one read.
const CHUNK_BYTES: usize = 64 << 10;
const MAX_QUEUED_CHUNKS: usize = 4;

/// A reader that is fed by a background thread.
pub(super) struct Pipe {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            match self.chunks.recv() {
                Ok(part) => self.chunk = Cursor::new(part?),
                Err(_) => return Ok(0),
            }
        }
        self.chunk.read(buffer)
    }
}

/// Reads the start of an input until `is_enough` accepts it or the wait times out. Returns those bytes and a reader for
/// the rest.
pub(super) fn read_head(
    input: Box<dyn Read + Send>,
    is_enough: impl Fn(&[u8]) -> bool,
) -> io::Result<(Vec<u8>, Pipe)> {
    let (sender, chunks) = sync_channel(MAX_QUEUED_CHUNKS);
    thread::Builder::new()
        .name("stela-pipe".into())
        .spawn(move || forward_chunks(input, &sender))?;

    let mut head = Vec::new();
    let mut deadline: Option<Instant> = None;
    while !is_enough(&head) {
        let chunk = match deadline {
            Some(deadline) => {
                chunks.recv_timeout(deadline.saturating_duration_since(Instant::now()))
            }
            None => chunks.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        let Ok(chunk) = chunk else { break };
        head.extend(chunk?);

        // Format detection needs at least one line, so the wait for that has no limit.
        if deadline.is_none() && head.contains(&b'\n') {
            deadline = Some(Instant::now() + NEXT_BYTES_WAIT);
        }
    }
    Ok((head, Pipe { chunks, chunk: Cursor::default() }))
}

/// Sends the input in chunks until it ends.
fn forward_chunks(mut input: Box<dyn Read + Send>, sender: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let result = match input.read(&mut chunk) {
            Ok(0) => return,
            Ok(length) => {
                chunk.truncate(length);
                Ok(chunk)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => Err(error),
        };

        // If the receiver is gone, the rest is not needed.
        if sender.send(result).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_bytes_arrive_in_order() {
        let bytes: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
        for wanted in [0, 100, 1 << 20, usize::MAX] {
            let (mut head, mut rest) =
                read_head(Box::new(Cursor::new(bytes.clone())), |head| head.len() >= wanted)
                    .unwrap();
            assert!(head.len() >= wanted.min(bytes.len()));
            rest.read_to_end(&mut head).unwrap();
            assert!(head == bytes);
        }
    }

    #[test]
    fn a_slow_pipe_is_not_waited_for() {
        let (reader, mut writer) = io::pipe().unwrap();
        io::Write::write_all(&mut writer, b"a,b\n1,2\n").unwrap();
        let (head, mut rest) = read_head(Box::new(reader), |_| false).unwrap();
        assert_eq!(head, b"a,b\n1,2\n");
        io::Write::write_all(&mut writer, b"3,4\n").unwrap();
        drop(writer);
        let mut more = String::new();
        rest.read_to_string(&mut more).unwrap();
        assert_eq!(more, "3,4\n");
    }
}
