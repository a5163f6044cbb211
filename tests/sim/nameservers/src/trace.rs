//! Prints the logs of all processes, each line with the simulated time and the host.

use std::fmt;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::prelude::*;

use crate::process::current_host;
use crate::system;

struct TimeAndHost;

impl FormatTime for TimeAndHost {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let is_in_process = tokio::runtime::Handle::try_current().is_ok();
        let host = if is_in_process { current_host().to_string() } else { String::new() };
        write!(writer, "{:>9}     {host:<7}", system::now())
    }
}

/// Prints the events that `filter` selects.
pub fn start(filter: Targets) {
    let format = tracing_subscriber::fmt::layer().with_timer(TimeAndHost).with_target(false);
    tracing_subscriber::registry().with(format.with_ansi(false)).with(filter).init();
}
