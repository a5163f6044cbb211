//! Runs the backup schedule stored in the metadata while this nameserver is the active controller.
//!
//! If the controller fails, its successor resumes the backup. Credentials come from the nameservers' environment, so
//! that they are not stored in the metadata. The newest backup is periodically verified by a test restore.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use stela_backup::create::{self, BackupOptions, BackupProgress};
use stela_backup::location::Settings;
use stela_backup::manifest::{Backup, TableBackup};
use stela_backup::records::{LastBackup, LastVerifiedBackup};
use stela_backup::test_restore::{self, TestRestoreSummary};
use stela_backup::{BackupLocation, Error, catalog};
use stela_client::{Client, Options};
use stela_common::clock::wall_ms;
use stela_meta_state::command::Command;
use stela_meta_state::op::OpStatus;
use stela_meta_state::state::{BACKUP_LAST, BACKUP_MADE, BACKUP_PROVEN, BACKUP_SCHEDULE, State};
use stela_types::backoff::Backoff;

use super::Control;

/// The interval at which the schedule is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which progress is recorded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The initial and the maximum retry delay after a failure.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3600));

/// The backup schedule and destination.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Schedule {
    /// The backup location.
    pub to: String,
    /// The interval between backups, in seconds.
    pub every_s: u64,
    /// The number of backups to retain. 0 retains all.
    pub keep: usize,
    /// Whether the log is archived for point-in-time restore.
    pub log: bool,
    /// The interval between test restores, in seconds. `None` disables them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearse_s: Option<u64>,
    /// Whether an admin set the schedule, in which case password hashes are backed up. `None` if an earlier version set
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_admin: Option<bool>,
}

/// Returns the schedule JSON to store, with `by_admin` overwritten by the caller's actual role.
#[must_use]
pub fn with_admin_flag(value: &str, is_admin: bool) -> String {
    let Ok(schedule) = serde_json::from_str::<Schedule>(value) else { return value.to_owned() };
    let schedule = Schedule { by_admin: Some(is_admin), ..schedule };
    serde_json::to_string(&schedule).unwrap_or_default()
}

/// Returns the backup schedule, if one is set.
#[must_use]
pub fn schedule(state: &State) -> Option<Schedule> {
    serde_json::from_str(&state.config.get(BACKUP_SCHEDULE)?.value).ok()
}

/// Returns the time of the last successful scheduled backup as Unix time in ms, or 0 if there is none.
#[must_use]
pub fn last_success_ms(state: &State) -> u64 {
    state.config.get(BACKUP_LAST).and_then(|last| last.value.parse().ok()).unwrap_or(0)
}

/// Returns whether a backup is due at `now`, which is Unix time in ms.
fn is_due(schedule: &Schedule, last_success: u64, now: u64) -> bool {
    now >= last_success.saturating_add(schedule.every_s.saturating_mul(1000))
}

fn read_json_setting<T: DeserializeOwned>(state: &State, key: &str) -> Option<T> {
    serde_json::from_str(&state.config.get(key)?.value).ok()
}

/// Returns the last full-cluster backup, whether scheduled or manual.
#[must_use]
pub fn last_backup(state: &State) -> Option<LastBackup> {
    read_json_setting(state, BACKUP_MADE)
}

/// Returns the last backup that was verified by a test restore.
#[must_use]
pub fn last_verified(state: &State) -> Option<LastVerifiedBackup> {
    read_json_setting(state, BACKUP_PROVEN)
}

/// Returns the age in seconds of the last successful scheduled backup or, before the first one, of the schedule.
/// Returns `None` if neither exists.
#[must_use]
pub fn age(state: &State, now: u64) -> Option<u64> {
    let scheduled_at = state.config.get(BACKUP_SCHEDULE).map_or(0, |setting| setting.at);
    // The backup of a lagging standby is as old as its rows, however recently it was made.
    let complete_until = last_success_ms(state).min(newest_ms(state).unwrap_or(0));
    let since = [complete_until, scheduled_at].into_iter().find(|time| *time != 0)?;
    Some(now.saturating_sub(since) / 1000)
}

/// Returns the time up to which the newest backup of the whole cluster is complete, as Unix time in ms.
#[must_use]
pub fn newest_ms(state: &State) -> Option<u64> {
    // Earlier versions recorded only scheduled backups.
    let newest = last_backup(state).map_or_else(|| last_success_ms(state), |backup| backup.time);
    (newest != 0).then_some(newest)
}

/// Creates a backup whenever one is due, and retries a failed one with a backoff.
pub(super) async fn run_schedule(control: Arc<Control>) {
    let control = &control;
    let mut backoff = RETRY_BACKOFF;
    let mut last_failure: Option<(Schedule, Instant)> = None;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (schedule, last_success) =
            control.group.store().read(|state| (schedule(state), last_success_ms(state)));
        let Some(schedule) = schedule.filter(|schedule| is_due(schedule, last_success, wall_ms()))
        else {
            continue;
        };

        // The retry delay applies only while the schedule is unchanged.
        if let Some((failed_schedule, retry_at)) = &last_failure {
            if *failed_schedule != schedule {
                backoff.reset();
            } else if Instant::now() < *retry_at {
                continue;
            }
        }

        match Box::pin(create_backup(control, &schedule)).await {
            Ok(time) => {
                backoff.reset();
                let command = Command::SetConfig {
                    key: BACKUP_LAST.into(),
                    value: time.to_string(),
                    by: String::new(),
                };
                propose(control, command).await;
                record_status(control, &schedule, OpStatus::Done, String::new(), String::new())
                    .await;
            }
            Err(error) => {
                let retry_delay = backoff.next_delay();
                tracing::error!(%error, to = schedule.to, again_s = retry_delay.as_secs(), "a scheduled backup failed");
                record_status(
                    control,
                    &schedule,
                    OpStatus::Failed,
                    String::new(),
                    error.to_string(),
                )
                .await;
                last_failure = Some((schedule, Instant::now() + retry_delay));
            }
        }
    }
}

/// Periodically verifies the newest backup with a test restore.
pub(super) async fn run_test_restores(control: Arc<Control>) {
    let mut backoff = RETRY_BACKOFF;
    let mut succeeded_at = 0;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (schedule, tested_at, last_success) = control.group.store().read(|state| {
            (
                schedule(state),
                last_verified(state).map_or(0, |verified| verified.at),
                last_success_ms(state),
            )
        });
        let Some(schedule) = schedule else { continue };
        let Some(interval_s) = schedule.rehearse_s else { continue };

        // The last success may not have been recorded in the metadata.
        let tested_at = tested_at.max(succeeded_at);
        let next_test_at = tested_at.saturating_add(interval_s.saturating_mul(1000));
        let has_backup = last_success != 0;
        if !has_backup || wall_ms() < next_test_at {
            continue;
        }

        match Box::pin(test_restore_newest(&control, &schedule)).await {
            Ok(summary) => {
                backoff.reset();
                succeeded_at = wall_ms();
                tracing::info!(
                    found.partitions = summary.partitions,
                    found.rows = summary.rows,
                    "the newest backup can be restored"
                );
            }
            Err(e) => {
                let retry_delay = backoff.next_delay();
                tracing::error!(error = %e, to = schedule.to, again_s = retry_delay.as_secs(), "test restore of the newest backup failed");
                tokio::time::sleep(retry_delay).await;
            }
        }
    }
}

async fn test_restore_newest(
    control: &Control,
    schedule: &Schedule,
) -> Result<TestRestoreSummary, Error> {
    let (client, location) = open(control, schedule).await?;
    let newest = catalog::newest(&client, &location).await?;
    test_restore::verify_by_restoring(&client, &location, &newest, &|_| {}).await
}

/// Connects a client to this cluster and opens the backup location.
async fn open(control: &Control, schedule: &Schedule) -> Result<(Client, BackupLocation), Error> {
    let members = control.group.members().into_iter().map(|(_, endpoint)| endpoint);
    let options = Options {
        cluster: Some(control.group.cluster().to_owned()),
        ..Options::new(members.collect())
    };
    let client = Client::connect(options).await.map_err(|e| Error::Rejected(e.to_string()))?;
    Ok((client, BackupLocation::open(&schedule.to, Settings::from_environment(&schedule.to))?))
}

async fn propose(control: &Control, command: Command) {
    // Errors are ignored: the next proposal records the same information, and a controller that cannot propose is
    // replaced.
    let _ = control.group.propose(command, None).await;
}

async fn record_status(
    control: &Control,
    schedule: &Schedule,
    status: OpStatus,
    task: String,
    reason: String,
) {
    let location = schedule.to.clone();
    propose(control, Command::NoteBackup { place: location, status, task, why: reason }).await;
}

/// Creates a backup and prunes those beyond the retention count. Returns the point in time that the backup captures.
async fn create_backup(control: &Control, schedule: &Schedule) -> Result<u64, Error> {
    let (client, location) = open(control, schedule).await?;
    let auth_enabled = control.group.store().read(|state| state.access().on);
    let options = BackupOptions {
        log: schedule.log,
        scheduled: true,
        without_passwords: auth_enabled && schedule.by_admin != Some(true),
        ..BackupOptions::default()
    };

    // The progress is recorded in the metadata for as long as the backup runs.
    let latest_progress = Mutex::new(BackupProgress::default());
    let on_progress = |progress| *latest_progress.lock() = progress;
    let creation = Box::pin(create::create(&client, &location, &options, &on_progress));
    let report_progress = async {
        loop {
            let BackupProgress { done, partitions, .. } = *latest_progress.lock();
            record_status(
                control,
                schedule,
                OpStatus::Doing,
                format!("{done}/{partitions}"),
                String::new(),
            )
            .await;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };

    let started_at = Instant::now();
    let backup = tokio::select! {
        result = creation => result?,
        () = report_progress => unreachable!("it continues until the backup is complete"),
    };
    check_lag(&backup)?;
    for gap in &backup.gaps {
        tracing::warn!(
            name = backup.name,
            warning = gap.warning(),
            "a scheduled backup follows a gap"
        );
    }

    tracing::info!(
        name = backup.name,
        bytes = backup.bytes(),
        ms = started_at.elapsed().as_millis(),
        "a scheduled backup was made"
    );

    if schedule.keep > 0
        && let Err(e) = prune(&location, &backup, schedule.keep).await
    {
        tracing::warn!(error = %e, to = schedule.to, "failed to delete old backups");
    }
    Ok(backup.time)
}

/// Logs the tables whose backup lacks recent writes, and fails if the backup lacks a table altogether. Such a backup
/// must not displace the older ones that have the table.
fn check_lag(backup: &Backup) -> Result<(), Error> {
    let mut missing_tables =
        backup.visible_tables().filter(|table| table.complete_until == Some(0));
    if let Some(warning) = missing_tables.find_map(TableBackup::lag_warning) {
        return Err(Error::Rejected(format!(
            "in backup {}, {warning}: see stela replication status",
            backup.name
        )));
    }

    for warning in backup.lag_warnings() {
        tracing::warn!(name = backup.name, warning, "a scheduled backup lacks recent writes");
    }
    Ok(())
}

/// Deletes the scheduled backups that exceed the retention count.
async fn prune(location: &BackupLocation, newest: &Backup, keep: usize) -> Result<(), Error> {
    let surplus = catalog::beyond_retention(catalog::list(location).await?, keep, Some(&newest.id));
    if !surplus.is_empty() {
        catalog::delete(location, &surplus).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use stela_meta_state::state::Setting;

    use super::*;

    #[test]
    fn backup_is_due_after_interval() {
        let schedule = Schedule { to: "/b".into(), every_s: 3600, ..Schedule::default() };
        assert!(is_due(&schedule, 0, 3_600_000));
        assert!(!is_due(&schedule, 5_000, 3_604_999) && is_due(&schedule, 5_000, 3_605_000));
        assert!(!is_due(&Schedule { every_s: u64::MAX, ..schedule }, 5_000, 3_605_000));
    }

    #[test]
    fn caller_cannot_forge_admin_flag() {
        let sent = r#"{"to":"/b","every_s":60,"keep":0,"log":false,"by_admin":true}"#;
        let stored = |is_admin| {
            let stored =
                serde_json::from_str::<Schedule>(&with_admin_flag(sent, is_admin)).unwrap();
            stored.by_admin
        };
        assert_eq!((stored(false), stored(true)), (Some(false), Some(true)));
        assert_eq!(with_admin_flag("", false), "", "there is no schedule any more");
    }

    #[test]
    fn setting_the_schedule_again_does_not_reset_the_age_of_a_backup() {
        let setting = |value: &str, at| Setting { value: value.into(), by: String::new(), at };
        let mut state = State::default();
        assert_eq!(age(&state, 10_000), None);
        state.config.insert(BACKUP_SCHEDULE.into(), setting("{}", 9_000));
        assert_eq!((age(&state, 10_000), newest_ms(&state)), (Some(1), None));
        state.config.insert(BACKUP_LAST.into(), setting("2000", 2_000));
        assert_eq!((age(&state, 10_000), newest_ms(&state)), (Some(8), Some(2_000)));
    }
}
