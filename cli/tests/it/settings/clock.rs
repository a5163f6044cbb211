//! A nameserver process whose clock the test can advance.
//!
//! The nameserver balances nothing until the set of tablets has been stable for a minute, and no flag shortens that. The
//! `stela` binary cannot change its clock, so the test executable starts itself again and runs the nameserver there.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use stela_common::clock::{Millis, Skew, skew};
use tokio_util::sync::CancellationToken;

use crate::process::{Server, isolate};

/// Longer than the minute for which the set of tablets must be stable before the nameserver balances them.
pub const SETTLE_TIME: Duration = Duration::from_secs(61);

/// These variables pass the nameserver's endpoint and directory to the child process.
const ENDPOINT_VARIABLE: &str = "TEST_NAMESERVER_ENDPOINT";
const DIRECTORY_VARIABLE: &str = "TEST_NAMESERVER_DIRECTORY";
/// The lease must outlast a jump of the clock, or the tablets would count as offline. The flag allows only 10 s.
const LEASE_MS: u64 = 24 * 3_600_000;
/// The clock runs 1,000 times faster during a jump.
const JUMP_RATE_PPM: i64 = 1_000 * 1_000_000;
const ADVANCED: &str = "clock advanced";

/// Starts the nameserver in a child process that runs the named test. That test must begin with [`serve_if_child`].
pub fn start_nameserver(test: &str, ip: &str, root: &Path) -> Server {
    let mut command = Command::new(std::env::current_exe().unwrap());
    isolate(&mut command);
    command.args(["--exact", test, "--nocapture"]);
    command
        .env(ENDPOINT_VARIABLE, format!("{ip}:6527"))
        .env(DIRECTORY_VARIABLE, root.join("nameserver"));
    Server::spawn(command)
}

/// Advances the monotonic clock of a nameserver from [`start_nameserver`] by at least `duration`.
pub fn advance(nameserver: &mut Server, duration: Duration) {
    nameserver.send(&duration.as_millis().to_string());
    nameserver.wait_for_line(ADVANCED);
}

/// In the child process, runs the nameserver and never returns. In the test itself, does nothing.
pub fn serve_if_child() {
    let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) else { return };

    // Each line on stdin advances the clock by that many milliseconds.
    std::thread::spawn(|| {
        let mut offset_ms = 0;
        for line in std::io::stdin().lines() {
            let start = Millis::now();
            let target = start.plus(Duration::from_millis(line.unwrap().parse().unwrap()));
            skew(Skew { offset_ms, rate_ppm: JUMP_RATE_PPM, ..Skew::default() });
            while Millis::now() < target {
                std::hint::spin_loop();
            }
            skew(Skew { offset_ms, ..Skew::default() });

            // The jump also moved the wall clock, which should agree with that of the tablets.
            offset_ms -= i64::try_from(Millis::now().since(start).as_millis()).unwrap();
            skew(Skew { offset_ms, ..Skew::default() });
            println!("{ADVANCED}");
        }
    });

    let directory = std::env::var_os(DIRECTORY_VARIABLE).unwrap().into();
    let mut config =
        stela_meta::Config::new(endpoint.clone(), vec![endpoint], directory, "openmldb".into());
    config.bootstrap = true;
    config.lease_ms = LEASE_MS;

    let server =
        stela_meta::run(config, CancellationToken::new(), |_| println!("nameserver ready"));
    let result = tokio::runtime::Runtime::new().unwrap().block_on(Box::pin(server));
    panic!("the nameserver stopped: {result:?}");
}
