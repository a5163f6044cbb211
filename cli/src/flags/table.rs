//! The flags of Stela.

use super::FlagError;

/// The role of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// A nameserver: a member of the meta group.
    Nameserver,
    /// A tablet: a data server.
    Tablet,
    /// The client for operators.
    NsClient,
    /// The client of one tablet.
    Client,
    /// The SQL shell.
    SqlClient,
}

impl Role {
    /// All roles.
    pub(crate) const ALL: [Self; 5] =
        [Self::Nameserver, Self::Tablet, Self::NsClient, Self::Client, Self::SqlClient];

    /// Returns the role's name in `--role=`.
    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::Nameserver => "nameserver",
            Self::Tablet => "tablet",
            Self::NsClient => "ns_client",
            Self::Client => "client",
            Self::SqlClient => "sql_client",
        }
    }

    /// Returns the role's subcommand.
    pub(crate) const fn command(self) -> &'static str {
        match self {
            Self::NsClient => "ns-client",
            Self::SqlClient => "sql",
            Self::Nameserver | Self::Tablet | Self::Client => self.word(),
        }
    }

    /// Returns the role with this name or subcommand.
    pub(crate) fn parse(word: &str) -> Option<Self> {
        // `sql-client` is the former subcommand.
        let word = if word == "sql-client" { Self::SqlClient.command() } else { word };
        Self::ALL.into_iter().find(|role| role.word() == word || role.command() == word)
    }

    /// Returns whether the role is a client. Scripts depend on the exit status of the clients.
    pub(crate) fn is_client(self) -> bool {
        matches!(self, Self::NsClient | Self::Client | Self::SqlClient)
    }
}

/// The kind of a flag's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Any string.
    Text,
    /// A non-negative integer.
    Number,
    /// A boolean: `--f`, `--nof` or `--f=true`.
    Truth,
    /// One of these words.
    Word(&'static [&'static str]),
}

/// Parses a boolean.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "0" => Some(false),
        _ => None,
    }
}

impl Kind {
    /// Checks that a value is of this kind.
    ///
    /// # Errors
    /// Returns an error that states the expected kind of value.
    pub(super) fn check(self, name: &str, value: &str) -> Result<(), FlagError> {
        let invalid = |expected: &str| {
            Err(FlagError::new(format!("--{name}={value} is invalid: it takes {expected}")))
        };
        match self {
            Self::Text => Ok(()),
            Self::Number if value.parse::<u64>().is_ok() => Ok(()),
            Self::Number => invalid("a non-negative integer"),
            Self::Truth if parse_bool(value).is_some() => Ok(()),
            Self::Truth => invalid("true or false"),
            Self::Word(words) if words.contains(&value) => Ok(()),
            Self::Word(words) => invalid(&format!("one of {}", words.join(", "))),
        }
    }
}

/// The definition of a flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    /// The name, with `_` where users may also write `-`.
    pub(crate) name: &'static str,
    /// The kind of its value.
    pub(crate) kind: Kind,
    /// The default value.
    pub(crate) default: &'static str,
    /// The roles that use the flag.
    pub(crate) roles: &'static [Role],
    /// The description in the help.
    pub(crate) help: &'static str,
}

const ALL: &[Role] = &Role::ALL;
const SERVERS: &[Role] = &[Role::Nameserver, Role::Tablet];
const CLIENTS: &[Role] = &[Role::NsClient, Role::Client, Role::SqlClient];
/// The clients that discover the leading nameserver.
const CLUSTER_CLIENTS: &[Role] = &[Role::NsClient, Role::SqlClient];
/// The roles that take a list of nameservers.
const CLUSTER_ROLES: &[Role] = &[Role::Nameserver, Role::Tablet, Role::NsClient, Role::SqlClient];
const NS_CLIENT: &[Role] = &[Role::NsClient];

const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    roles: &'static [Role],
    help: &'static str,
) -> Flag {
    Flag { name, kind, default, roles, help }
}

/// A flag that was released under another name. The former name is still accepted, but the help does not list it.
pub(super) struct RenamedFlag {
    pub(super) former: &'static str,
    pub(super) current: &'static str,
}

/// The flags that have been renamed.
pub(super) const RENAMED_FLAGS: &[RenamedFlag] =
    &[RenamedFlag { former: "rules_max_age", current: "access_policy_max_age" }];

/// Resolves a former flag name to the current one. Any other name is returned unchanged.
pub(super) fn current_name(name: &str) -> &str {
    RENAMED_FLAGS.iter().find(|flag| flag.former == name).map_or(name, |flag| flag.current)
}

/// The flags, in the order in which help shows them.
pub(crate) const FLAGS: &[Flag] = &[
    flag(
        "role",
        Kind::Text,
        "",
        ALL,
        "what to start: nameserver, tablet, ns_client, client or sql_client",
    ),
    flag(
        "endpoint",
        Kind::Text,
        "",
        ALL,
        "ip:port on which a server listens and at which others reach it; for clients, the server to connect to",
    ),
    flag(
        "listen",
        Kind::Text,
        "",
        SERVERS,
        "ip:port where a server listens, if --endpoint is the address of a proxy or of a container's host",
    ),
    flag(
        "zone",
        Kind::Text,
        "",
        SERVERS,
        "the failure domain of this server, such as a rack or an availability zone; replicas of a partition are placed in different zones; set it on all servers or on none",
    ),
    flag(
        "host_name",
        Kind::Text,
        "",
        SERVERS,
        "the machine on which this server runs (default: the host of --endpoint); set it if servers on one machine have different addresses, as containers do",
    ),
    flag(
        "nameservers",
        Kind::Text,
        "",
        CLUSTER_ROLES,
        "all nameservers of the cluster, as ip:port,ip:port,ip:port",
    ),
    flag(
        "zk_cluster",
        Kind::Text,
        "",
        CLUSTER_CLIENTS,
        "OpenMLDB's name for --nameservers; servers ignore it",
    ),
    flag(
        "cluster",
        Kind::Text,
        "",
        CLUSTER_ROLES,
        "the name of the cluster (default for servers: openmldb; for clients: the cluster that answers)",
    ),
    flag("zk_root_path", Kind::Text, "", CLUSTER_ROLES, "/x is the same as --cluster=x"),
    flag(
        "db_root_path",
        Kind::Text,
        "",
        SERVERS,
        "the data directory, used by this server only; created if absent",
    ),
    flag(
        "bootstrap",
        Kind::Truth,
        "false",
        &[Role::Nameserver],
        "create a new cluster once all listed nameservers are running with empty directories and the same list",
    ),
    flag(
        "tablet_heartbeat_interval",
        Kind::Number,
        "200",
        SERVERS,
        "ms between two heartbeats of a tablet",
    ),
    flag(
        "tablet_heartbeat_timeout",
        Kind::Number,
        "2000",
        &[Role::Nameserver],
        "ms without a heartbeat after which a tablet counts as offline (its lease); more than 10000 means 2000",
    ),
    flag(
        "tablet_silence_timeout",
        Kind::Number,
        "500",
        &[Role::Nameserver],
        "minimum ms of silence after which a tablet is offline if its peers confirm it; 0 always waits for --tablet-heartbeat-timeout, and is the default if that exceeds 2000",
    ),
    flag(
        "nameserver_round_trip_ms",
        Kind::Number,
        "66",
        &[Role::Nameserver],
        "ms of the longest round trip between nameservers, if it exceeds 130; at most 300, the same on all",
    ),
    flag(
        "replace_after",
        Kind::Number,
        "30",
        &[Role::Nameserver],
        "minutes after which the replicas of an offline tablet are rebuilt on others, if there are others; 0 disables this",
    ),
    flag(
        "drop_keep",
        Kind::Number,
        "1440",
        &[Role::Nameserver],
        "minutes for which undrop can bring a dropped table back, if its tablets have space; 0 disables this",
    ),
    flag(
        "default_min_insync",
        Kind::Word(&["1", "majority"]),
        "1",
        &[Role::Nameserver],
        "the initial value of this setting in a new cluster; confset changes it later",
    ),
    flag(
        "replica_lag_ms",
        Kind::Number,
        "1000",
        &[Role::Tablet],
        "ms that a follower may lag before it leaves the in-sync set",
    ),
    flag(
        "slow_follower_ms",
        Kind::Number,
        "50",
        &[Role::Tablet],
        "ms that writes may wait for a follower's disk on average; a follower that exceeds this for 5 s, or is twice as far behind another follower, leaves the in-sync set; 0 disables this",
    ),
    flag(
        "snapshot_transfer_mb_s",
        Kind::Number,
        "64",
        &[Role::Tablet],
        "MiB per second for copying replicas to other tablets from snapshots or the log, in total; 0 means unlimited",
    ),
    flag(
        "snapshot_min_log_mb",
        Kind::Number,
        "64",
        &[Role::Tablet],
        "MiB that the log of a partition grows before it gets a new snapshot; below format level 4, the size of the last one if that is more",
    ),
    flag(
        "memtable_mb",
        Kind::Number,
        "64",
        &[Role::Tablet],
        "MiB of memory for recent rows, above which the largest memtables are flushed to sorted runs",
    ),
    flag(
        "merge_mb_s",
        Kind::Number,
        "64",
        &[Role::Tablet],
        "MiB per second that merges of sorted runs may write, in total; 0 means unlimited",
    ),
    flag(
        "row_cache_mb",
        Kind::Number,
        "32",
        &[Role::Tablet],
        "MiB of memory for rows that gets have decoded from sorted runs; 0 disables the cache",
    ),
    flag(
        "snapshot_every",
        Kind::Number,
        "0",
        &[Role::Tablet],
        "entries after which a partition gets a new snapshot, regardless of their size; 0 uses the size only",
    ),
    flag(
        "log_keep_mb",
        Kind::Number,
        "1024",
        &[Role::Tablet],
        "MiB of log to keep: a follower that lacks older entries gets a snapshot",
    ),
    flag(
        "standby_log_keep_mb",
        Kind::Number,
        "8192",
        &[Role::Tablet],
        "MiB of log to keep for lagging standby clusters: a standby that lacks older entries is copied again",
    ),
    flag(
        "standby_transfer_mb_s",
        Kind::Number,
        "64",
        &[Role::Tablet],
        "MiB per second of compressed data for standby clusters, in total; 0 means unlimited",
    ),
    flag(
        "make_snapshot_time",
        Kind::Number,
        "23",
        &[Role::Tablet],
        "hour of the day (local time) in which every changed partition gets a snapshot; 24 disables this",
    ),
    flag(
        "threads",
        Kind::Number,
        "0",
        &[Role::Tablet],
        "CPU cores that a tablet uses for its partitions; 0 uses all",
    ),
    flag(
        "scrub_hours",
        Kind::Number,
        "168",
        &[Role::Tablet],
        "hours for one scrub of all data, which finds corruption while other replicas are still intact; 0 disables scrubbing",
    ),
    flag(
        "disk_reserve_mb",
        Kind::Number,
        "256",
        &[Role::Tablet],
        "MiB of free disk space below which puts are rejected",
    ),
    flag(
        "data_format",
        Kind::Number,
        "2",
        &[Role::Tablet],
        "format of stored data: 2, or 1 if the tablet may have to return to a version before the first release",
    ),
    flag(
        "max_memory_mb",
        Kind::Number,
        "0",
        &[Role::Tablet],
        "MiB of memory for the indexes of a tablet; above it, puts are rejected; if unset, half of the memory of the machine or container; an explicit 0 means unlimited",
    ),
    flag(
        "log",
        Kind::Text,
        "info,openraft=off",
        SERVERS,
        "log level on standard error: error, warn, info, debug, trace, or a filter such as info,stela_meta=debug",
    ),
    flag(
        "log_file",
        Kind::Text,
        "",
        SERVERS,
        "file for the log instead of standard error; SIGHUP opens it again after a rotation",
    ),
    flag(
        "log_file_mb",
        Kind::Number,
        "0",
        SERVERS,
        "MiB after which the log file is rotated to FILE.1; 0 disables rotation",
    ),
    flag("log_files", Kind::Number, "5", SERVERS, "older log files to keep with --log-file-mb"),
    flag(
        "log_format",
        Kind::Word(&["text", "json"]),
        "text",
        SERVERS,
        "format of the log: text, or one JSON object per line",
    ),
    flag(
        "tls_cert",
        Kind::Text,
        "",
        ALL,
        "file with the certificate of this process; enables TLS on a server",
    ),
    flag("tls_key", Kind::Text, "", ALL, "file with the key of --tls-cert"),
    flag(
        "tls_ca",
        Kind::Text,
        "",
        ALL,
        "file with the CA certificates for verifying peers, or 'system'; enables TLS for connections to servers",
    ),
    flag(
        "peer_secrets",
        Kind::Text,
        "",
        SERVERS,
        "file with the secrets with which the cluster's servers authenticate each other, one per line; all are accepted",
    ),
    flag(
        "replication_secrets",
        Kind::Text,
        "",
        SERVERS,
        "file with the secrets with which a primary and its standbys authenticate each other, one per line; all are accepted",
    ),
    flag(
        "tls_crl",
        Kind::Text,
        "",
        SERVERS,
        "file with certificate revocation lists (X509 CRL, in PEM)",
    ),
    flag(
        "max_buffer_mb",
        Kind::Number,
        "256",
        SERVERS,
        "MiB of memory for the requests and responses of clients, at least 32; one user gets at most half, and further requests wait",
    ),
    flag(
        "max_request_mb",
        Kind::Number,
        "0",
        SERVERS,
        "MiB of memory above which one request is rejected, at least 32; with 0, it may exceed its user's share of max_buffer_mb by 256 MiB",
    ),
    flag(
        "query_timeout",
        Kind::Number,
        "600",
        SERVERS,
        "seconds after which a read, an aggregate query or a feature request over HTTP is aborted",
    ),
    flag(
        "http_idle_timeout",
        Kind::Number,
        "75",
        SERVERS,
        "seconds after which an idle HTTP/1.1 connection is closed; it must exceed the idle timeout of a proxy in front of this server",
    ),
    flag(
        "cors",
        Kind::Text,
        "",
        SERVERS,
        "origins that may send cross-origin requests to this server: https://app.example.com,...",
    ),
    flag(
        "access_policy_max_age",
        Kind::Number,
        "0",
        SERVERS,
        "reject users if the nameservers have not confirmed the access policy for this many seconds; 0 keeps serving",
    ),
    flag(
        "admin_password_file",
        Kind::Text,
        "",
        &[Role::Nameserver],
        "file with the first administrator's password; a new cluster then requires a login from its start",
    ),
    flag(
        "admin_user",
        Kind::Text,
        "root",
        &[Role::Nameserver],
        "name of the administrator that --admin-password-file creates",
    ),
    flag(
        "bootstrap_tls",
        Kind::Truth,
        "false",
        &[Role::Nameserver],
        "with --admin-password-file, a new cluster also requires TLS from its start",
    ),
    flag(
        "preload_tables",
        Kind::Truth,
        "false",
        &[Role::Nameserver],
        "open all tables for the HTTP API in advance, so that this nameserver can serve them without a quorum",
    ),
    flag(
        "min_password",
        Kind::Number,
        "0",
        &[Role::Nameserver],
        "minimum length of a new password, in characters",
    ),
    flag(
        "insecure",
        Kind::Truth,
        "false",
        SERVERS,
        "do not warn that anyone who can reach this server can read and change everything",
    ),
    flag("user", Kind::Text, "", CLIENTS, "the user name for authentication"),
    flag("password", Kind::Text, "", CLIENTS, "the user's password; prefer --password-file"),
    flag("password_file", Kind::Text, "", CLIENTS, "file with the password"),
    flag(
        "token",
        Kind::Text,
        "",
        CLIENTS,
        "an access token instead of a password; prefer --token-file",
    ),
    flag("token_file", Kind::Text, "", CLIENTS, "file with the access token"),
    flag("cmd", Kind::Text, "", CLIENTS, "run this one command and exit"),
    flag(
        "interactive",
        Kind::Truth,
        "true",
        CLIENTS,
        "ask for confirmation before dropping a table; false never asks, and formats output for scripts",
    ),
    flag(
        "database",
        Kind::Text,
        "",
        &[Role::NsClient, Role::SqlClient],
        "the database that --cmd works in",
    ),
    flag(
        "layout",
        Kind::Word(&["auto", "classic", "current"]),
        "auto",
        CLIENTS,
        "table layout of older OpenMLDB versions (classic) or of OpenMLDB 0.9 (current); auto: current with --interactive=false or --output=json",
    ),
    flag(
        "output",
        Kind::Word(&["text", "json"]),
        "text",
        CLIENTS,
        "json: tables as arrays of objects, one line each; sizes in bytes, ages in ms, times in s since 1970",
    ),
    flag(
        "strict_exit",
        Kind::Truth,
        "true",
        CLIENTS,
        "exit with status 1 if a command fails; with --role, the default is false, as OpenMLDB's scripts expect",
    ),
    flag("request_timeout_ms", Kind::Number, "20000", CLIENTS, "ms after which a request fails"),
    flag(
        "zk_session_timeout",
        Kind::Number,
        "2000",
        CLUSTER_CLIENTS,
        "ms to wait for a leading nameserver at the start",
    ),
    flag(
        "preview_default_limit",
        Kind::Number,
        "100",
        NS_CLIENT,
        "default number of rows of preview",
    ),
    flag(
        "preview_limit_max_num",
        Kind::Number,
        "1000",
        NS_CLIENT,
        "maximum number of rows of preview",
    ),
    flag(
        "max_col_display_length",
        Kind::Number,
        "256",
        CLIENTS,
        "longest cell of a table, in bytes",
    ),
    flag(
        "flagfile",
        Kind::Text,
        "",
        ALL,
        "read flags from this file: one per line, # begins a comment",
    ),
    flag("help", Kind::Truth, "false", ALL, "print this help"),
    flag("version", Kind::Truth, "false", ALL, "print the version"),
];
