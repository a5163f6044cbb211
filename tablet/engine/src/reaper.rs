//! Frees large structures on a dedicated thread, because dropping them is too slow to do under a shard lock.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

type Garbage = Box<dyn Send>;

/// The channel to the reaper thread, or `None` if the thread could not be started.
static REAPER: OnceLock<Option<Sender<Garbage>>> = OnceLock::new();

fn start() -> Option<Sender<Garbage>> {
    let (sender, garbage) = channel::<Garbage>();
    let thread = std::thread::Builder::new().name("reaper".into());
    thread.spawn(move || garbage.into_iter().for_each(drop)).ok().map(|_| sender)
}

/// Drops `value` on the background thread.
pub fn free(value: impl Send + 'static) {
    if let Some(reaper) = REAPER.get_or_init(start) {
        // If the thread has ended, the value is freed here.
        let _ = reaper.send(Box::new(value));
    }
}
