//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use stela_client::Options;
use stela_client::secure::Credentials;
use stela_terminal::table_args::ClusterSelector;
use tracing_subscriber::EnvFilter;

use crate::session::Limits;

/// Query Stela with SQL: serve the PostgreSQL protocol, or answer one query with -c.
#[derive(Parser)]
#[command(version)]
pub struct Args {
    /// The cluster's nameservers; one reachable address is enough
    #[arg(long, env = "STELA_NAMESERVERS", value_name = "HOST:PORT,...")]
    #[arg(default_value = "127.0.0.1:6527", value_delimiter = ',')]
    nameservers: Vec<String>,
    /// The expected cluster name (default: any)
    #[arg(long, env = "STELA_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
    /// Connect to the cluster with TLS, and verify it with these CA certificates, or with "system"
    #[arg(long, alias = "tls_ca", env = "STELA_TLS_CA", value_name = "FILE")]
    tls_ca: Option<String>,
    /// The log filter, such as "debug"
    #[arg(
        long,
        env = "STELA_LOG",
        value_name = "FILTER",
        default_value = "error,stela_sql=info,stela_client=warn"
    )]
    pub log: EnvFilter,

    /// The address for PostgreSQL clients
    #[arg(long, env = "STELA_SQL_LISTEN", value_name = "HOST:PORT")]
    #[arg(default_value = "127.0.0.1:5432", value_parser = parse_address)]
    pub listen: String,
    /// The certificate for PostgreSQL clients, which need TLS to log in from outside loopback
    #[arg(long, env = "STELA_SQL_LISTEN_CERT", value_name = "FILE", requires = "listen_key")]
    pub listen_cert: Option<PathBuf>,
    /// The private key of --listen-cert
    #[arg(long, env = "STELA_SQL_LISTEN_KEY", value_name = "FILE", requires = "listen_cert")]
    pub listen_key: Option<PathBuf>,
    /// Serve a cluster without authentication to clients outside loopback too
    #[arg(long, env = "STELA_SQL_ALLOW_ANONYMOUS")]
    pub allow_anonymous: bool,
    /// The maximum number of sessions
    #[arg(long, env = "STELA_SQL_MAX_CONNECTIONS", value_name = "N")]
    #[arg(default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    pub max_connections: u16,
    /// Close a connection that has not logged in after this time
    #[arg(long, env = "STELA_SQL_LOGIN_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "30s", value_parser = parse_positive_duration)]
    pub login_timeout: Duration,
    /// Close a connection whose client stops reading its result for this time
    #[arg(long, env = "STELA_SQL_WRITE_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "60s", value_parser = parse_positive_duration)]
    pub write_timeout: Duration,
    /// Close a connection that stays idle for this time with an open cursor or a partly fetched result
    #[arg(long, env = "STELA_SQL_IDLE_CURSOR_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "10m", value_parser = parse_positive_duration)]
    pub idle_cursor_timeout: Duration,

    /// Cancel a statement after this time; 0 means never
    #[arg(long, env = "STELA_SQL_STATEMENT_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "5m", value_parser = parse_duration)]
    statement_timeout: Duration,
    /// The memory for all queries together, in MiB
    #[arg(long, env = "STELA_SQL_MAX_MEMORY_MB", value_name = "N")]
    #[arg(default_value_t = 1024, value_parser = value_parser!(u32).range(1..))]
    max_memory_mb: u32,
    /// The memory for the queries, cursors and prepared statements of one connection, in MiB
    #[arg(long, env = "STELA_SQL_MAX_QUERY_MEMORY_MB", value_name = "N")]
    #[arg(default_value_t = 256, value_parser = value_parser!(u32).range(1..))]
    max_query_memory_mb: u32,

    /// Serve one connection for the server that has started this process
    #[arg(long, hide = true)]
    pub worker: bool,

    /// Run these statements and exit, instead of starting a server
    #[arg(short, long, value_name = "SQL", allow_hyphen_values = true)]
    pub command: Option<String>,
    /// With -c: the database (default: STELA_DB, or the tables outside any database)
    #[arg(long, value_name = "NAME", requires = "command")]
    pub db: Option<String>,
    /// With -c: the output format
    #[arg(long, default_value = "table", requires = "command")]
    pub format: OutputFormat,
    /// With -c: the user (default: STELA_USER)
    #[arg(long, value_name = "NAME", requires = "command")]
    user: Option<String>,
    /// With -c: the file with the user's password (default: STELA_PASSWORD_FILE or STELA_PASSWORD)
    #[arg(long, alias = "password_file", value_name = "FILE", requires = "command")]
    password_file: Option<String>,
    /// With -c: the file with a token (default: STELA_TOKEN_FILE or STELA_TOKEN)
    #[arg(long, alias = "token_file", value_name = "FILE", requires = "command")]
    token_file: Option<String>,
    /// With -c: the user's certificate (default: STELA_TLS_CERT); a server takes --listen-cert
    #[arg(long, alias = "tls_cert", value_name = "FILE", requires = "command")]
    tls_cert: Option<String>,
    /// With -c: the private key of --tls-cert (default: STELA_TLS_KEY)
    #[arg(long, alias = "tls_key", value_name = "FILE", requires = "command")]
    tls_key: Option<String>,
}

/// How `-c` prints rows.
#[derive(Clone, Copy, ValueEnum)]
pub enum OutputFormat {
    Table,
    Csv,
    Json,
}

impl Args {
    /// Returns the options for connecting to the cluster.
    pub fn client_options(&self) -> Options {
        let cluster = self.cluster.clone().filter(|name| !name.is_empty());
        ClusterSelector { nameservers: self.nameservers.clone(), cluster }.options()
    }

    /// Returns the cluster's CA, without any identity.
    pub fn anonymous_credentials(&self) -> Credentials {
        let tls_ca = self.tls_ca.as_deref().filter(|path| !path.is_empty()).map(Into::into);
        Credentials { tls_ca, ..Credentials::default() }
    }

    /// Returns the limits of queries.
    pub fn limits(&self) -> Limits {
        Limits {
            memory_bytes: (self.max_memory_mb as usize) << 20,
            query_memory_bytes: (self.max_query_memory_mb as usize) << 20,
            statement_timeout: self.statement_timeout,
        }
    }

    /// Returns a credential of `-c` from its flag or from the environment, or an empty string if it is not given.
    pub fn credential(&self, name: &str) -> String {
        let flag = match name {
            "user" => &self.user,
            "password_file" => &self.password_file,
            "token_file" => &self.token_file,
            "tls_ca" => &self.tls_ca,
            "tls_cert" => &self.tls_cert,
            "tls_key" => &self.tls_key,
            "password" | "token" => &None,
            _ => return String::new(),
        };
        let variable = format!("STELA_{}", name.to_ascii_uppercase());
        flag.clone().or_else(|| std::env::var(variable).ok()).unwrap_or_default()
    }
}

fn parse_address(text: &str) -> Result<String, &'static str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.into()),
        _ => Err("it must be HOST:PORT, such as 0.0.0.0:5432"),
    }
}

/// Parses a duration, whose default unit is the second.
fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    const USAGE: &str = "it must be a duration such as 500ms, 30s, 5m or 1h";
    let digits = text.trim_end_matches(char::is_alphabetic);
    let count: u32 = digits.parse().map_err(|_| USAGE)?;
    let unit_ms = match &text[digits.len()..] {
        "ms" => 1,
        "s" | "" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(USAGE),
    };
    Ok(Duration::from_millis(unit_ms) * count)
}

fn parse_positive_duration(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text)? {
        Duration::ZERO => Err("it must be greater than 0"),
        duration => Ok(duration),
    }
}
