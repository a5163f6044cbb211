//! Converts flags to the settings of a server.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use stela_common::guard::Guard;
use stela_meta::LONGEST_ROUND_TRIP_MS;
use stela_types::endpoint;
use stela_types::locality::{Locality, LocalityError};

use crate::credentials;
use crate::flags::{FlagError, Flags};

/// The default name of a cluster.
const DEFAULT_CLUSTER: &str = "openmldb";
/// The default lease of a tablet.
const DEFAULT_LEASE_MS: u64 = 2_000;
/// The longest accepted lease. Longer values are replaced by the default. OpenMLDB's flag files specify 60,000 or
/// 300,000 ms for the sake of ZooKeeper sessions, but in Stela a tablet that is wrongly considered offline only causes
/// a leader change.
const MAX_LEASE_MS: u64 = 10_000;

/// The upper limit of `--threads`, which exceeds the core count of any machine.
const MAX_THREADS: u64 = 1024;

/// Tests set this environment variable to make their servers use log segments of [`SHORT_SEGMENT_BYTES`].
const SHORT_SEGMENTS_VARIABLE: &str = "STELA_TESTS_SHORT_SEGMENTS";
const SHORT_SEGMENT_BYTES: u64 = 2 << 20;

/// The log segment size of both servers, if the test harness has overridden the defaults.
static LOG_SEGMENT_BYTES: OnceLock<u64> = OnceLock::new();

/// Selects short log segments if the environment requests them. A server zero-fills two segments at startup, which would
/// make short tests wait for the disk.
#[doc(hidden)]
pub fn shorten_log_segments_if_requested() {
    if std::env::var_os(SHORT_SEGMENTS_VARIABLE).is_some() {
        set_log_segment_bytes(SHORT_SEGMENT_BYTES);
    }
}

/// Sets the log segment size of the servers that this process starts. Only the first call has an effect.
#[doc(hidden)]
pub fn set_log_segment_bytes(bytes: u64) {
    LOG_SEGMENT_BYTES.get_or_init(|| bytes);
}

/// The settings that both servers need.
struct Common {
    endpoint: String,
    listen: Option<String>,
    nameservers: Vec<String>,
    dir: PathBuf,
    cluster: String,
}

fn common(flags: &Flags) -> Result<Common, FlagError> {
    let required = |name: &str, example: &str| match flags.text(name) {
        "" => Err(FlagError::new(format!("--{name} is missing: give it as --{name}={example}"))),
        text => Ok(text.to_owned()),
    };

    let endpoint = required("endpoint", "ip:port")?;
    let example = "a:port,b:port,c:port, the list of all nameservers";
    let example = if flags.is_given("zk_cluster") {
        format!("{example} (--zk_cluster is for clients)")
    } else {
        example.into()
    };
    required("nameservers", &example)?;
    let nameservers = flags.list("nameservers");
    let listen = Some(flags.text("listen").to_owned()).filter(|text| !text.is_empty());

    let invalid = |reason: endpoint::EndpointError| {
        FlagError::new(format!("{reason}; correct --endpoint, --listen and --nameservers"))
    };
    for endpoint in nameservers.iter().chain([&endpoint]) {
        endpoint::check(endpoint).map_err(invalid)?;
    }
    if let Some(listen) = &listen {
        endpoint::check_listen(listen).map_err(invalid)?;
    }

    let dir = PathBuf::from(required("db_root_path", "a directory of its own")?);
    let cluster = flags.cluster()?.unwrap_or(DEFAULT_CLUSTER).to_owned();
    Ok(Common { endpoint, listen, nameservers, dir, cluster })
}

fn locality(flags: &Flags) -> Result<Locality, FlagError> {
    Locality::new(flags.text("zone"), flags.text("host_name")).map_err(|error| {
        let source = match error {
            LocalityError::Zone(_) => "--zone or STELA_ZONE",
            LocalityError::Host(_) => "--host_name or STELA_HOST_NAME",
        };
        FlagError::new(format!("{error}; correct {source}"))
    })
}

/// Builds the configuration of a nameserver.
pub(super) fn nameserver(flags: &Flags) -> Result<stela_meta::Config, FlagError> {
    let Common { endpoint, listen, nameservers, dir, cluster } = common(flags)?;
    let mut config = stela_meta::Config::new(endpoint, nameservers, dir, cluster);
    config.listen = listen;
    config.locality = locality(flags)?;
    config.bootstrap = flags.boolean("bootstrap");
    config.preloads_tables = flags.boolean("preload_tables");

    config.heartbeat_ms = flags.number("tablet_heartbeat_interval");
    config.lease_ms = lease(flags);
    config.silence_ms =
        flags.is_given("tablet_silence_timeout").then(|| flags.number("tablet_silence_timeout"));

    let round_trip = flags.number("nameserver_round_trip_ms");
    if round_trip > LONGEST_ROUND_TRIP_MS {
        return Err(FlagError::new(format!(
            "--nameserver_round_trip_ms={round_trip} is too long: it must be at most {LONGEST_ROUND_TRIP_MS}"
        )));
    }
    config.raft = config.raft.with_round_trip(round_trip);
    config.raft.segment_bytes = *LOG_SEGMENT_BYTES.get().unwrap_or(&config.raft.segment_bytes);

    config.replace_after_ms = flags.number("replace_after").saturating_mul(60_000);
    config.drop_keep_ms = flags.number("drop_keep").saturating_mul(60_000);
    config.starts_with_majority = flags.text("default_min_insync") == "majority";

    config.min_password = usize::try_from(flags.number("min_password")).unwrap_or(usize::MAX);
    config.guard = guard(flags, &config.cluster)?;
    super::initial_access::configure(&mut config, flags)?;
    Ok(config)
}

/// Builds the guard of a server, which holds its credentials and its limits on requests.
fn guard(flags: &Flags, cluster: &str) -> Result<Arc<Guard>, FlagError> {
    let guard = credentials::guard(cluster, |name| flags.text(name).to_owned());
    let guard = guard.map_err(|error| FlagError::new(format!("{error:#}")))?;

    let origins = if flags.is_given("cors") { flags.list("cors") } else { Vec::new() };
    guard
        .browsers
        .allow_origins(&origins)
        .map_err(|reason| FlagError::new(format!("invalid --cors: {reason}")))?;

    let buffer_mb = usize::try_from(flags.number("max_buffer_mb")).unwrap_or(usize::MAX);
    if !(32..=1 << 20).contains(&buffer_mb) {
        return Err(FlagError::new(format!(
            "--max_buffer_mb must be between 32 and 1048576, not {buffer_mb}"
        )));
    }
    guard.budget.set_limit(buffer_mb << 20);

    match flags.number("max_request_mb") {
        0 => {}
        request_mb @ 32..=1_048_576 => guard.budget.set_request_limit((request_mb as usize) << 20),
        request_mb => {
            return Err(FlagError::new(format!(
                "--max_request_mb must be 0 or between 32 and 1048576, not {request_mb}"
            )));
        }
    }

    guard.budget.set_query_timeout(timeout(flags, "query_timeout")?);
    let idle_timeout = timeout(flags, "http_idle_timeout")?;
    *guard.http_idle_timeout.write() = idle_timeout;

    let age = flags.number("access_policy_max_age");
    guard.policy_freshness.set_max_age((age > 0).then(|| Duration::from_secs(age)));
    Ok(Arc::new(guard))
}

/// Reads a timeout of at least one second and at most one day.
fn timeout(flags: &Flags, name: &str) -> Result<Duration, FlagError> {
    match flags.number(name) {
        seconds @ 1..=86_400 => Ok(Duration::from_secs(seconds)),
        seconds => Err(FlagError::new(format!(
            "--{name} must be between 1 and 86400 seconds, not {seconds}"
        ))),
    }
}

/// Returns notes for the operator about flags that are ignored or overridden.
pub(super) fn notes(flags: &Flags) -> Vec<String> {
    let mut notes = Vec::new();

    let foreign = flags.openmldb_only();
    if !foreign.is_empty() {
        notes.push(format!("ignoring flags that only OpenMLDB uses: {}", foreign.join(", ")));
    }

    let requested = flags.number("tablet_heartbeat_timeout");
    if requested > MAX_LEASE_MS {
        notes.push(format!(
            "--tablet_heartbeat_timeout={requested} is longer than {MAX_LEASE_MS} ms; the lease is {DEFAULT_LEASE_MS} ms"
        ));
    }
    notes
}

fn lease(flags: &Flags) -> u64 {
    match flags.number("tablet_heartbeat_timeout") {
        requested if requested > MAX_LEASE_MS => DEFAULT_LEASE_MS,
        requested => requested,
    }
}

/// Builds the configuration of a tablet.
pub(super) fn tablet(flags: &Flags) -> Result<stela_tablet::Config, FlagError> {
    let Common { endpoint, listen, nameservers, dir, cluster } = common(flags)?;
    let mut config = stela_tablet::Config::new(endpoint, nameservers, dir, cluster);
    config.listen = listen;
    config.locality = locality(flags)?;
    config.segment_bytes = *LOG_SEGMENT_BYTES.get().unwrap_or(&config.segment_bytes);

    let positive = |name: &str| match flags.number(name) {
        0 => Err(FlagError::new(format!("--{name}=0 is invalid: it takes a number above 0"))),
        number => Ok(number),
    };

    config.heartbeat = Duration::from_millis(positive("tablet_heartbeat_interval")?);
    config.timing.replica_lag = Duration::from_millis(positive("replica_lag_ms")?);
    config.timing.slow_follower = Duration::from_millis(flags.number("slow_follower_ms"));
    config.transfer_bytes_s = flags.number("snapshot_transfer_mb_s").saturating_mul(1 << 20);

    let bytes = |name: &str| Ok::<_, FlagError>(positive(name)?.saturating_mul(1 << 20));
    config.snapshots.min_growth_bytes = bytes("snapshot_min_log_mb")?;
    config.snapshots.entry_threshold = flags.number("snapshot_every");
    config.runs.memtable_bytes = bytes("memtable_mb")?;
    config.runs.merge_bytes_s = flags.number("merge_mb_s").saturating_mul(1 << 20);
    config.runs.row_cache_bytes = flags.number("row_cache_mb").saturating_mul(1 << 20);

    config.log_keep = bytes("log_keep_mb")?;
    config.standby_log_keep = flags.number("standby_log_keep_mb").saturating_mul(1 << 20);
    config.standby_bytes_s = flags.number("standby_transfer_mb_s").saturating_mul(1 << 20);
    config.data_format = data_format(flags)?;
    config.snapshots.hour = snapshot_hour(flags)?;

    config.threads = match flags.number("threads") {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        threads => usize::try_from(threads.min(MAX_THREADS)).unwrap_or(1),
    };
    config.scrub = Duration::from_secs(flags.number("scrub_hours").saturating_mul(3600));
    config.disk_reserve = flags.number("disk_reserve_mb").saturating_mul(1 << 20);
    config.max_memory = if flags.is_given("max_memory_mb") {
        flags.number("max_memory_mb").saturating_mul(1 << 20)
    } else {
        stela_tablet::default_max_memory()
    };

    config.guard = guard(flags, &config.cluster)?;
    // Start without an access policy: the cluster may require authentication, and this tablet may have been started
    // without the credentials for it.
    config.guard.clear_policy();
    config.guard.restrict_discovery();
    Ok(config)
}

fn data_format(flags: &Flags) -> Result<stela_tablet::config::Format, FlagError> {
    match flags.number("data_format") {
        1 => Ok(stela_tablet::config::Format::Plain),
        2 => Ok(stela_tablet::config::Format::Summed),
        other => Err(FlagError::new(format!("--data_format={other} is invalid: it takes 1 or 2"))),
    }
}

fn snapshot_hour(flags: &Flags) -> Result<u32, FlagError> {
    match flags.number("make_snapshot_time") {
        hour @ 0..=24 => Ok(u32::try_from(hour).unwrap_or(24)),
        other => Err(FlagError::new(format!(
            "--make_snapshot_time={other} is invalid: it takes an hour, or 24 for never"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(args: &[&str]) -> Flags {
        let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
        crate::flags::parse(&args, |_| None).flags
    }

    const ALL: [&str; 3] =
        ["--endpoint=1.1.1.1:1", "--nameservers=1.1.1.1:1,1.1.1.2:1", "--db_root_path=/x"];

    #[test]
    fn required_flags_are_checked() {
        for left_out in 0..3 {
            let rest: Vec<&str> =
                ALL.iter().enumerate().filter(|(at, _)| *at != left_out).map(|(_, a)| *a).collect();
            let error = nameserver(&flags(&rest)).unwrap_err().to_string();
            assert!(
                error.ends_with("is missing: give it as --endpoint=ip:port")
                    || error.contains("is missing"),
                "{error}"
            );
        }
        let error = tablet(&flags(&[ALL[0], ALL[2], "--zk_cluster=z:1"])).unwrap_err().to_string();
        assert!(
            error.contains("--nameservers is missing")
                && error.contains("--zk_cluster is for clients"),
            "{error}"
        );
        let error = tablet(&flags(&["--endpoint=x", ALL[1], ALL[2]])).unwrap_err().to_string();
        assert_eq!(error, "'x' is not ip:port; correct --endpoint, --listen and --nameservers");
    }

    #[test]
    fn zone_and_host_name_are_validated() {
        let localities = |flags: &Flags| {
            let of_nameserver = nameserver(flags).map(|config| config.locality);
            assert_eq!(tablet(flags).map(|config| config.locality), of_nameserver);
            of_nameserver.map_err(|error| error.to_string())
        };
        let with = |more: &[&str]| localities(&flags(&[&ALL[..], more].concat()));

        assert_eq!(with(&[]), Ok(Locality::default()));
        let expected = Ok(Locality::new("eu-1a", "node7").unwrap());
        assert_eq!(with(&["--zone=eu-1a", "--host-name=node7"]), expected);

        let environment = |name: &str| match name {
            "STELA_ZONE" => Some("eu-1a".to_owned()),
            "STELA_HOST_NAME" => Some("node7".to_owned()),
            _ => None,
        };
        let parsed = crate::flags::parse(&ALL.map(str::to_owned), environment);
        assert_eq!(localities(&parsed.flags), expected);

        for (flag, cause, remedy) in [
            ("--zone=eu 1", "invalid zone \"eu 1\"", "correct --zone or STELA_ZONE"),
            ("--host_name=a/b", "invalid host \"a/b\"", "correct --host_name or STELA_HOST_NAME"),
        ] {
            let error = with(&[flag]).unwrap_err();
            assert!(error.starts_with(cause) && error.ends_with(remedy), "{error}");
        }
    }

    #[test]
    fn index_memory_is_limited_unless_set_to_zero() {
        let limit = |more: &[&str]| tablet(&flags(&[&ALL[..], more].concat())).unwrap().max_memory;
        assert!((1..u64::MAX / 2).contains(&limit(&[])));
        assert_eq!(limit(&["--max_memory_mb=0"]), 0);
        assert_eq!(limit(&["--max_memory_mb=3"]), 3 << 20);
    }

    #[test]
    fn cluster_name_and_lease_settings() {
        let with = |more: &[&str]| nameserver(&flags(&[&ALL[..], more].concat())).unwrap();
        let config = with(&[]);
        assert_eq!(
            (config.cluster.as_str(), config.lease_ms, config.bootstrap),
            ("openmldb", 2_000, false)
        );

        let config = with(&["--zk_root_path=/a", "--tablet_heartbeat_timeout=5000", "--bootstrap"]);
        assert_eq!(
            (config.cluster.as_str(), config.lease_ms, config.bootstrap),
            ("a", 5_000, true)
        );

        // This is the value in OpenMLDB's own flag files.
        assert_eq!(with(&["--tablet_heartbeat_timeout=60000"]).lease_ms, 2_000);

        for (flags, silence_ms) in [
            (&[][..], 500),
            (&["--tablet_heartbeat_timeout=60000"], 500),
            (&["--tablet_heartbeat_timeout=5000"], 0),
            (&["--tablet_heartbeat_timeout=5000", "--tablet_silence_timeout=800"], 800),
        ] {
            assert_eq!(with(flags).silence_timeout_ms(), silence_ms, "{flags:?}");
        }

        let notes = notes(&flags(&[
            "--tablet_heartbeat_timeout=60000",
            "--gc_interval=60",
            "--auto_failover",
        ]));
        assert_eq!(notes[0], "ignoring flags that only OpenMLDB uses: auto_failover, gc_interval");
        assert_eq!(
            notes[1],
            "--tablet_heartbeat_timeout=60000 is longer than 10000 ms; the lease is 2000 ms"
        );

        let error =
            tablet(&flags(&[&ALL[..], &["--replica_lag_ms=0"]].concat())).unwrap_err().to_string();
        assert!(error.starts_with("--replica_lag_ms=0 is invalid"));
    }
}
