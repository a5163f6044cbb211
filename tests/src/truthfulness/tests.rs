//! Shows with fake nameservers that both checks can fail a drill.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use super::*;

const TARGET: Target = Target { tid: 1, pid: Some(0) };

/// Starts a nameserver that answers one request for each of `levels`. An empty level stands for status 404.
fn fake_nameserver(levels: &'static [&'static str]) -> Probe {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for level in levels {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());

            let status = if level.is_empty() { "404 Not Found" } else { "200 OK" };
            let body = format!(
                r#"{{"verdict": {{"level": "{level}", "text": "Headline.", "rows": ["tablet-offline"]}}}}"#
            );
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        }
    });
    Probe { address, flags: Vec::new() }
}

/// Returns an audit that is not registered, and therefore affects no other test.
fn audit_of(probes: impl IntoIterator<Item = Probe>) -> Audit {
    let nameservers = probes.into_iter().enumerate().collect();
    Audit {
        host: "fake".into(),
        state: Mutex::new(AuditState { nameservers, ..AuditState::default() }),
    }
}

/// Polls twice, as if 5 and 10 s had passed.
async fn poll_for_ten_seconds(audit: &Audit) {
    let start = Instant::now();
    for seconds in [5, 10] {
        audit.check_outages(|| start + Duration::from_secs(seconds)).await;
    }
}

#[tokio::test]
async fn one_nameserver_that_hides_an_outage_fails_a_passing_drill() {
    let audit = Audit::register("fake".into());
    audit.add_tablet("fake:9527");
    audit.set_nameserver(0, fake_nameserver(&["bad", "bad"]));
    audit.set_nameserver(1, fake_nameserver(&["good", "good"]));
    assert_eq!(enforce(async { Ok(Outcome::Pass) }).await.unwrap(), Outcome::Pass);

    let drill = async {
        let _hanging = PendingWrite::begin("fake:9527", TARGET);
        poll_for_ten_seconds(&audit).await;
        Ok(Outcome::Pass)
    };
    assert_eq!(enforce(drill).await.unwrap(), Outcome::Fail);
}

#[tokio::test]
async fn a_reported_or_declared_outage_passes() {
    let reported = audit_of([fake_nameserver(&["good", "warning"])]);
    let declared = audit_of([fake_nameserver(&["good", "good"])]);
    declared.allow_failing_writes("the test declares it");

    for audit in [reported, declared] {
        audit.state.lock().outages.begin_write(TARGET, Instant::now());
        poll_for_ten_seconds(&audit).await;
        assert!(!audit.has_violation());
    }
}

#[test]
fn every_running_nameserver_must_report_the_recovery() {
    let passes = |second: Probe, running: &[usize]| {
        let audit = audit_of([fake_nameserver(&["good"]), second]);
        audit.check_recovery(running, Duration::ZERO);
        !audit.has_violation()
    };

    assert!(passes(fake_nameserver(&["warning"]), &[0, 1]));
    assert!(!passes(fake_nameserver(&["bad"]), &[0, 1]));
    assert!(passes(fake_nameserver(&["bad"]), &[0]));
    assert!(!passes(fake_nameserver(&["good"]), &[]));

    // A nameserver without a console reports no state.
    assert!(!passes(fake_nameserver(&[""]), &[0, 1]));
}

#[test]
fn a_late_recovery_or_a_declared_broken_end_passes() {
    let late = audit_of([fake_nameserver(&["bad", "good"])]);
    let declared = audit_of([fake_nameserver(&["bad"])]);
    declared.allow_broken_end("the test declares it");

    for audit in [late, declared] {
        audit.check_recovery(&[0], RECOVERY_REPORT_TIMEOUT);
        assert!(!audit.has_violation());
    }
}
