//! The process and server metrics that every server exports.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::MetricsText;
use crate::clock::{process_time, wall_ms};
use crate::fs;
use crate::guard::Guard;
use crate::level::Level;
use crate::logging::DROPPED_LINES;
use crate::supervisor::Supervisor;
use crate::version;

impl MetricsText {
    /// Adds the metrics common to all servers. `role` is the kind of server.
    pub fn add_server_metrics(&mut self, role: &str, guard: &Guard) {
        self.add_identity_metrics(role);
        self.add_request_metrics(guard);
        self.add_security_metrics(guard);
        self.add_process_metrics();
    }

    /// Adds the server's role, version, supervisor and wall time.
    fn add_identity_metrics(&mut self, role: &str) {
        let labels = [("role", role), ("version", version::VERSION)];
        self.gauges("stela_info", "Which server this is; always 1.", [(&labels[..], 1.0)]);

        let level = Level::KNOWN.to_string();
        let labels =
            [("version", version::VERSION), ("commit", version::commit()), ("level", &level)];
        let help = "Which version this is, and the format level that it knows; always 1.";
        self.gauges("stela_build_info", help, [(&labels[..], 1.0)]);

        let labels = [("kind", Supervisor::current().name())];
        self.gauges(
            "stela_supervisor_info",
            "What has started this server; always 1.",
            [(&labels[..], 1.0)],
        );

        let help = "The wall time of this machine, in seconds since 1970.";
        self.gauge("stela_clock_seconds", help, wall_ms() as f64 / 1000.0);
    }

    /// Adds the latencies, rejections and buffers of requests.
    fn add_request_metrics(&mut self, guard: &Guard) {
        self.histograms(
            "stela_request_seconds",
            "Latency of calls outside a session, by method.",
            "method",
            guard.requests.all(),
        );
        let refused = guard.refused.load(Ordering::Relaxed);
        let help = "Calls that failed authentication or authorization.";
        self.counter("stela_denied_total", help, refused as f64);

        let budget = &guard.budget;
        let help = "Bytes of clients' requests and responses that the server buffers.";
        self.gauge("stela_buffer_bytes", help, budget.used() as f64);
        self.gauge(
            "stela_buffer_limit_bytes",
            "The limit of these buffers.",
            budget.limit() as f64,
        );

        let help = "Requests that were rejected after waiting for buffer memory.";
        self.counter("stela_buffer_rejections_total", help, budget.rejected() as f64);
        let help =
            "Connections that were closed because they held buffers and transferred nothing.";
        self.counter("stela_stalled_connections_total", help, budget.closed() as f64);
    }

    /// Adds the state of the certificate and of the access policy.
    fn add_security_metrics(&mut self, guard: &Guard) {
        if let Some(expiry) = guard.certificate_expiry() {
            let validity = expiry.saturating_sub(Duration::from_millis(wall_ms()));
            let help = "Seconds until the certificate of this server expires.";
            self.gauge("stela_certificate_left_seconds", help, validity.as_secs_f64());
        }

        let help = "Seconds since the nameservers confirmed the access policy.";
        self.gauge("stela_rules_age_seconds", help, guard.policy_freshness.age().as_secs_f64());
        if let Some(policy) = guard.access().and_then(|access| serde_json::to_vec(&**access).ok()) {
            let help = "A checksum of the access policy that this server applies.";
            self.gauge("stela_access_policy_checksum", help, f64::from(crc32c::crc32c(&policy)));
        }
    }

    /// Adds the dropped log lines and the resource usage of the process.
    fn add_process_metrics(&mut self) {
        let dropped = DROPPED_LINES.load(Ordering::Relaxed) as f64;
        let help = "Log lines that were dropped because the log was read or written too slowly.";
        self.counter("stela_log_lines_dropped_total", help, dropped);

        let time = process_time().as_secs_f64();
        self.counter("process_cpu_seconds_total", "CPU time used by the process.", time);

        // The metrics from `/proc` are omitted where it cannot be read.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<f64>().ok());
        if let Some(kib) = kib {
            let help = "Resident memory of the process, including mapped files.";
            self.gauge("process_resident_memory_bytes", help, kib * 1024.0);
        }

        if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
            self.gauge(
                "process_open_fds",
                "Open files and connections.",
                descriptors.count() as f64,
            );
        }
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        if let Some(limit) = limit {
            let help = "The limit on open files and connections.";
            self.gauge("process_max_fds", help, limit as f64);
        }
    }
}
