//! Command-line options for the data sizes of the large drills, such as `write-stalls` and `write-amplification`. Small
//! sizes turn them into short tests.

/// The data sizes of the large drills.
#[derive(Clone, Copy, Debug, clap::Args)]
#[command(next_help_heading = "Sizes")]
pub struct Sizes {
    /// write-stalls: the number of partitions in the table that is created and dropped
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    pub partitions: u32,
    /// write-stalls: the number of keys in the table that is dropped
    #[arg(long, value_name = "N", default_value_t = 6_000_000)]
    pub keys: u64,
    /// write-stalls: the number of rows under the key that is deleted
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub rows: u64,
    /// write-stalls, openmldb-speed: the number of rows to import
    #[arg(long, value_name = "N", default_value_t = 2_000_000)]
    pub imported: u64,
    /// write-amplification, backup-speed: the amount of row data to store, in MB
    #[arg(long, value_name = "MB", default_value_t = 10_000)]
    pub stored_mb: u64,
    /// split-cost, split-memory: the number of rows in the largest table
    #[arg(long, value_name = "N", default_value_t = 10_000_000)]
    pub split_rows: u64,
    /// slow-copy: the size of the replica that is copied, in MB
    #[arg(long, value_name = "MB", default_value_t = 1_000)]
    pub copied_mb: u64,
    /// write-amplification: the tablet's --log_keep_mb (default: the tablet's own)
    #[arg(long, value_name = "MB")]
    pub log_keep_mb: Option<u64>,
    /// write-amplification: the ratio at which the drill fails; log segments contribute more in short runs
    #[arg(long, value_name = "N", default_value_t = 4.0)]
    pub most_written: f64,
}
