//! Names tables, databases and jobs in the same way in findings and in the output of commands.

use stela_proto::nameserver::JobRow;

/// The job ID that selects all jobs.
pub const ALL_JOBS: u64 = 0;

/// Returns the name of a table in the form that commands accept.
#[must_use]
pub fn table_name(db: &str, name: &str) -> String {
    if db.is_empty() { name.to_owned() } else { format!("{db}/{name}") }
}

/// Names a database in a message.
#[must_use]
pub fn describe_database(db: &str) -> String {
    if db.is_empty() { "the default database".into() } else { format!("database '{db}'") }
}

/// Returns the reason for a job's status. For a split, it is preceded by the table and the progress.
#[must_use]
pub fn describe_job(job: &JobRow) -> String {
    let Some(split) = &job.split else { return job.why.clone() };

    let table = table_name(&split.db, &split.name);
    let cause = if split.automatic { " (started by split_size_mb)" } else { "" };
    let progress = format!(
        "{table} has {} of {} partitions{cause}",
        split.partitions, split.target_partitions
    );
    if job.why.is_empty() { progress } else { format!("{progress}; {}", job.why) }
}
