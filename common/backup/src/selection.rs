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
    /// What to do if the rows need a login, and the target cluster requires none.
    pub open_target: OpenTarget,
}

/// What a restore does if the backup's cluster required a login, and the target cluster does not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OpenTarget {
    /// The restore fails before it copies anything.
    #[default]
    Refuse,
    /// The caller has credentials with which it can go on, so a new cluster gets the backup's users before its rows.
    Secure,
    /// The operator accepts that anyone can read the rows.
    Accept,
}
