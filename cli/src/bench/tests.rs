use std::time::{Duration, Instant};

use super::measure::{Measured, PARTS};

#[test]
fn a_stall_counts_for_the_requests_that_were_not_sent_meanwhile() {
    let begin = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
    let mut measured = Measured::new(begin, Duration::from_secs(100));
    // One caller gets 999 responses after a millisecond each, and one after a second.
    (0..999).for_each(|_| measured.total.record(1000).unwrap());
    measured.total.record(1_000_000).unwrap();
    assert_eq!(measured.total.value_at_quantile(0.99), 1000);
    measured.correct();
    let p75 = measured.total.value_at_quantile(0.75);
    assert!(
        (400_000..600_000).contains(&p75),
        "{p75}: half of the requests were due during the stall"
    );
}

#[test]
fn only_requests_of_the_measured_time_count() {
    let begin = Instant::now();
    let mut measured = Measured::new(begin, Duration::from_secs(100));
    measured.answered(begin.checked_sub(Duration::from_millis(1)).unwrap());
    measured.answered(begin);
    measured.answered(begin + Duration::from_secs(99));
    measured.answered(begin + Duration::from_secs(100));
    assert_eq!(measured.total.len(), 2);
    let counts: Vec<u64> = measured.parts.iter().map(|part| part.len()).collect();
    assert_eq!((counts[0], counts[PARTS - 1], counts.iter().sum()), (1, 1, 2));
    let mut other = Measured::new(begin, Duration::from_secs(100));
    other.failed("first".into());
    other.failed("second".into());
    other.add(&measured);
    assert_eq!((other.total.len(), other.failures), (2, 2));
    assert_eq!(other.first_error.as_deref(), Some("first"));
}
