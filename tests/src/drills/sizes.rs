//! The sizes of the drills `stall` and `rewrites`, as options: with small ones they are short tests.

/// How much data of each kind.
#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Sizes")]
pub struct Sizes {
    /// stall: the partitions of the table that is created and dropped
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    pub partitions: u32,
    /// stall: the keys of the table that is dropped
    #[arg(long, value_name = "N", default_value_t = 6_000_000)]
    pub keys: u64,
    /// stall: the rows of the key that is deleted
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub rows: u64,
    /// stall, openmldb-speed: the rows that are imported
    #[arg(long, value_name = "N", default_value_t = 2_000_000)]
    pub imported: u64,
    /// rewrites, backup-speed: the MB of rows that are stored
    #[arg(long, value_name = "MB", default_value_t = 10_000)]
    pub stored_mb: u64,
    /// rewrites: the tablet's --log_keep_mb (default: the tablet's own)
    #[arg(long, value_name = "MB")]
    pub log_keep_mb: Option<u64>,
    /// rewrites: the bytes written per byte at which it fails; segments of the log weigh more in short runs
    #[arg(long, value_name = "N", default_value_t = 4.0)]
    pub most_written: f64,
}
