//! The last answer, for all consoles that ask at about the same time.
//!
//! **Invariant**: one answer is made at a time. Who asks meanwhile gets it too, so many consoles cost as much as one.

use bytes::Bytes;
use stela_common::clock::{Millis, ms};
use tokio::sync::Mutex;

/// The shortest time for which an answer is used again, ms.
const SHORTEST: u64 = 1_000;
/// It is longer by 1 ms for this many partitions, as their answer costs more.
const PARTITIONS: u64 = 20;

/// An answer, and until when it is used.
#[derive(Default)]
pub(super) struct Remembered(Mutex<Option<(Millis, Bytes)>>);

impl Remembered {
    /// The last answer if it is new enough, or the one that `make` makes, with the number of partitions in it.
    pub async fn get(
        &self,
        now: impl Fn() -> Millis,
        make: impl Future<Output = (Bytes, u32)>,
    ) -> Bytes {
        let mut last = self.0.lock().await;
        if let Some((until, answer)) = &*last
            && now() < *until
        {
            return answer.clone();
        }
        let (answer, partitions) = make.await;
        // The time begins when the answer is made, however long that took: others have waited for it.
        let until = now().plus(ms(SHORTEST + u64::from(partitions) / PARTITIONS));
        *last = Some((until, answer.clone()));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn whoever_asks_within_a_second_gets_the_same_answer() {
        let (remembered, made, time) = (Remembered::default(), Cell::new(0), Cell::new(0));
        let now = || Millis(time.get());
        let ask = || {
            remembered.get(now, async {
                time.set(time.get() + 5_000);
                tokio::task::yield_now().await;
                made.set(made.get() + 1);
                (Bytes::from(made.get().to_string()), 100)
            })
        };
        let (first, second) = tokio::join!(ask(), ask());
        assert_eq!((&first, made.get()), (&second, 1));
        time.set(6_004);
        assert_eq!(ask().await, first);
        time.set(6_005);
        assert_eq!(ask().await, "2");
    }
}
