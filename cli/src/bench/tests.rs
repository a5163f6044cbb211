use std::time::{Duration, Instant};

use super::load::wait_until_due;
use super::measure::{LatencyRecorder, TIME_SLICES};

#[test]
fn stall_is_corrected_for_coordinated_omission() {
    let begin = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
    let mut measured = LatencyRecorder::new(begin, Duration::from_secs(100));
    // One caller gets 999 responses after a millisecond each, and one after a second.
    (0..999).for_each(|_| measured.total.record(1000).unwrap());
    measured.total.record(1_000_000).unwrap();
    assert_eq!(measured.total.value_at_quantile(0.99), 1000);
    measured.correct_omission();
    let p75 = measured.total.value_at_quantile(0.75);
    assert!(
        (400_000..600_000).contains(&p75),
        "{p75}: half of the requests were due during the stall"
    );
}

#[test]
fn only_requests_within_the_measurement_count() {
    let begin = Instant::now();
    let mut measured = LatencyRecorder::new(begin, Duration::from_secs(100));

    let warmup = begin.checked_sub(Duration::from_millis(1)).unwrap();
    let after = |seconds| begin + Duration::from_secs(seconds);
    for start in [warmup, begin, after(99), after(100)] {
        measured.record_success(start, start);
    }
    assert_eq!(measured.total.len(), 2);
    let counts: Vec<u64> = measured.slices.iter().map(|part| part.len()).collect();
    assert_eq!((counts[0], counts[TIME_SLICES - 1], counts.iter().sum()), (1, 1, 2));

    let mut other = LatencyRecorder::new(begin, Duration::from_secs(100));
    other.record_failure("first".into());
    other.record_failure("second".into());
    other.add(&measured);
    assert_eq!((other.total.len(), other.completions, other.failures), (2, 2, 2));
    assert_eq!(other.first_error.as_deref(), Some("first"));
}

#[test]
fn requests_that_finish_after_the_measurement_add_latency_but_no_throughput() {
    let begin = Instant::now();
    let after = |seconds| begin + Duration::from_secs(seconds);
    let mut measured = LatencyRecorder::new(begin, Duration::from_secs(10));

    // A request is due each second, but takes four.
    for second in 0..10 {
        measured.record_success(after(second), after(4 * (second + 1)));
    }
    assert_eq!((measured.total.len(), measured.completions), (10, 2));
}

#[tokio::test]
async fn a_request_that_is_due_during_a_stall_past_the_end_is_measured() {
    let due = Instant::now() + Duration::from_millis(50);
    let end = due + Duration::from_millis(50);
    let stall = async { std::thread::sleep(end.saturating_duration_since(Instant::now())) };

    let (start, ()) = tokio::join!(wait_until_due(due, end), stall);
    assert_eq!(start, due);
}
