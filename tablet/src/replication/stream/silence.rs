//! Measures how long each peer has been silent on its replication streams. Heartbeats report the result, so that the
//! nameserver can detect a frozen or isolated tablet before its lease expires (R18b).
//!
//! The task of a stream advances its timer by one interval per tick, however late the tick is. A stall of this process
//! therefore does not count as silence of the peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Incarnation, TabletId};

/// The silence on one stream.
pub(super) struct SilenceTimer {
    peer: (TabletId, Incarnation),
    silence_ms: AtomicU32,
}

impl SilenceTimer {
    /// Records that a message has arrived.
    pub(super) fn reset(&self) {
        self.silence_ms.store(0, Ordering::Relaxed);
    }

    /// Records a tick, and returns the silence so far.
    pub(super) fn advance(&self, interval: Duration) -> Duration {
        let step_ms = u32::try_from(interval.as_millis()).unwrap_or(u32::MAX);
        let silence_ms = self.silence_ms.load(Ordering::Relaxed).saturating_add(step_ms);
        self.silence_ms.store(silence_ms, Ordering::Relaxed);
        Duration::from_millis(silence_ms.into())
    }
}

/// The timers of all open streams.
#[derive(Default)]
pub(crate) struct SilenceTimers(Mutex<Vec<Weak<SilenceTimer>>>);

impl SilenceTimers {
    /// Starts the timer of a new stream. The stream is reported until the timer is dropped.
    pub(super) fn start(&self, peer: TabletId, incarnation: Incarnation) -> Arc<SilenceTimer> {
        let timer =
            Arc::new(SilenceTimer { peer: (peer, incarnation), silence_ms: AtomicU32::new(0) });
        let mut timers = self.0.lock();
        timers.retain(|timer| timer.strong_count() > 0);
        timers.push(Arc::downgrade(&timer));
        timer
    }

    /// Returns the shortest silence among the streams of each peer.
    pub(crate) fn report(&self) -> Vec<pb::PeerSilence> {
        let mut shortest = BTreeMap::new();
        for timer in self.0.lock().iter().filter_map(Weak::upgrade) {
            let shortest_ms = shortest.entry(timer.peer).or_insert(u32::MAX);
            *shortest_ms = timer.silence_ms.load(Ordering::Relaxed).min(*shortest_ms);
        }

        let entries = shortest.into_iter().map(|((peer, incarnation), silence_ms)| {
            pb::PeerSilence { tablet: peer.0, incarnation: incarnation.0, silence_ms }
        });
        entries.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn a_peer_is_silent_only_on_all_of_its_open_streams() {
        let timers = SilenceTimers::default();
        let silences = || timers.report().iter().map(|peer| peer.silence_ms).collect::<Vec<_>>();
        let [incoming, outgoing] = [(); 2].map(|()| timers.start(TabletId(2), Incarnation(7)));

        incoming.advance(TICK);
        assert_eq!(incoming.advance(TICK), 2 * TICK);
        outgoing.advance(TICK);
        assert_eq!(silences(), [100]);

        outgoing.reset();
        assert_eq!(silences(), [0]);

        drop(outgoing);
        assert_eq!(silences(), [200]);
        drop(incoming);
        assert!(silences().is_empty());
    }
}
