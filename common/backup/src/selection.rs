//! The tables and the point in time that a restore selects.

/// What to restore, and to which moment.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// The backup; empty: the newest one, or the first that has the moment.
    pub backup: String,
    /// The moment, ms since 1970; `None`: the time of the backup.
    pub at: Option<u64>,
    /// Only this database; `None`: all.
    pub db: Option<String>,
    /// Only this table of the database.
    pub table: Option<String>,
    /// The new database of the tables.
    pub new_db: Option<String>,
    /// The new name of the one table.
    pub new_name: Option<String>,
    /// The number of replicas; `None`: as many as there were.
    pub replicas: Option<u32>,
    /// No row expires, also if it is older than the table's time to live.
    pub keep_expired: bool,
    /// The cluster goes on with the schedule of backups.
    pub schedule: bool,
}
