//! The tables and the point in time that a restore selects.

/// What to restore, and to which point in time.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The name of the backup. If empty, the newest backup is used, or the first one that covers `at`.
    pub backup: String,
    /// The point in time, in milliseconds since the Unix epoch. `None` selects the backup time.
    pub at: Option<u64>,
    /// Limits the restore to this database. `None` selects all databases.
    pub db: Option<String>,
    /// Limits the restore to this table of the database.
    pub table: Option<String>,
    /// The database to restore into, if it differs from the original.
    pub new_db: Option<String>,
    /// The new name of the table, if a single table is restored.
    pub new_name: Option<String>,
    /// The replica count. `None` keeps the original count.
    pub replicas: Option<u32>,
    /// Removes the TTLs, so that rows that have expired by now are kept.
    pub keep_expired: bool,
    /// Also restores the backup schedule.
    pub schedule: bool,
    /// The policy for restoring protected rows into a cluster that requires no login.
    pub open_target: OpenTarget,
}

/// The policy of a restore whose backup comes from a cluster that required a login, while its target requires none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OpenTarget {
    /// The restore fails before it copies anything.
    #[default]
    Refuse,
    /// A new cluster gets the backup's users and requires a login before it gets any row. The caller needs credentials
    /// to continue after that.
    Secure,
    /// The operator accepts that anyone can read the rows.
    Accept,
}
