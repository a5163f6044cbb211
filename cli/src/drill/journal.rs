//! Writes the [record](stela_types::drill) of a procedure to the nameservers, and keeps its lock.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use stela_client::{Client, Code};
use stela_common::clock::wall_ms;
use stela_types::code::Refusal;
use stela_types::drill::{Changes, DRILL, DRILL_LEASE_MS, DRILL_LEVEL, DrillRecord, Verdict};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// The interval at which the lock is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(DRILL_LEASE_MS / 5);
/// The interval between attempts to take the lock of a procedure that may have been killed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The changes of a running procedure. The default journal has no lock, and stores nothing in the cluster.
#[derive(Default)]
pub(crate) struct Journal {
    changes: Changes,
    lock: Option<Lock>,
}

struct Lock {
    client: Client,
    /// The mutex is held during a write, so that the revisions arrive in order.
    record: Arc<Mutex<DrillRecord>>,
    /// The renewals end when this is dropped.
    _renewals: JoinSet<()>,
}

impl Journal {
    /// Takes the lock, and stores this record. If the owner of `open`, the previous record, has been killed, this waits
    /// until its lock has expired.
    pub(crate) async fn acquire(
        client: &Client,
        record: DrillRecord,
        open: Option<&DrillRecord>,
    ) -> Result<Self> {
        let mut record = DrillRecord { owner: rand::random::<u64>().max(1), revision: 0, ..record };
        loop {
            // The plan was made for `open`, and the operator may have taken long to confirm it.
            let current = read_open(client).await?;
            if let Some(current) = current.filter(|current| Some(current) != open) {
                bail!("{} is running: wait until it has ended", current.title());
            }

            match write(client, &mut record).await {
                Ok(()) => break,
                Err(refusal) if refusal.code == Code::OpExists => record.revision = 0,
                Err(refusal) => {
                    return Err(refusal).context("cannot take the cluster's drill lock");
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }

        let changes = record.changes.clone();
        let record = Arc::new(Mutex::new(record));
        let mut renewals = JoinSet::new();
        renewals.spawn(renew(client.clone(), record.clone()));
        Ok(Self {
            changes,
            lock: Some(Lock { client: client.clone(), record, _renewals: renewals }),
        })
    }

    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Records a change before it is made, or removes one after it was undone. This fails if another process has taken
    /// the lock, so that a procedure which was suspended injects no further fault.
    pub(crate) async fn update(&mut self, change: impl FnOnce(&mut Changes)) -> Result<()> {
        change(&mut self.changes);
        let Some(lock) = &self.lock else { return Ok(()) };

        let mut record = lock.record.lock().await;
        record.changes = self.changes.clone();
        write(&lock.client, &mut record).await.context("cannot update the record of the drill")
    }

    /// Records the verdict, unless there is one already, and releases the lock.
    pub(crate) async fn close(&mut self, verdict: Verdict, summary: &str) -> Result<()> {
        let Some(lock) = self.lock.take() else { return Ok(()) };

        let mut record = lock.record.lock().await;
        if record.verdict.is_none() {
            record.verdict = Some(verdict);
            summary.clone_into(&mut record.summary);
        }
        write(&lock.client, &mut record).await.context("cannot record the result in the cluster")
    }
}

async fn write(client: &Client, record: &mut DrillRecord) -> Result<(), Refusal> {
    let json = serde_json::to_string(record).unwrap_or_default();
    record.revision += 1;
    client.admin().conf_set(DRILL, &json).await.map(drop)
}

async fn renew(client: Client, record: Arc<Mutex<DrillRecord>>) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        // Renewals fail while a drill keeps the nameservers down. The next update notices if the lock was lost.
        let _ = write(&client, &mut *record.lock().await).await;
    }
}

/// Returns the record of a procedure that is running, or that has left changes behind.
pub(crate) async fn read_open(client: &Client) -> Result<Option<DrillRecord>> {
    let rows = match client.admin().conf_get(DRILL).await {
        Ok(reply) => reply.rows,
        // The setting does not exist before the first drill.
        Err(refusal) if refusal.code == Code::InvalidParameter => return Ok(None),
        Err(refusal) => return Err(refusal).context("cannot read the record of the last drill"),
    };

    let record = rows.first().and_then(|row| serde_json::from_str::<DrillRecord>(&row.value).ok());
    Ok(record.filter(|record| !record.is_closed()))
}

/// Returns the error of a procedure that cannot start because of this open record.
pub(crate) fn blocked_by(open: &DrillRecord) -> Error {
    if open.is_running(wall_ms()) {
        anyhow!("{} is running: wait until it has ended", open.title())
    } else {
        anyhow!("{} was not cleaned up: run stela drill cleanup", open.title())
    }
}

/// Fails unless the user may take the lock, so that a dry run notices a missing role. The nameservers reject the empty
/// value, but only after they have checked the role.
pub(crate) async fn require_permission(client: &Client) -> Result<()> {
    match client.admin().conf_set(DRILL, "").await {
        Err(refusal) if refusal.code == Code::NotAllowed => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Returns whether the cluster's format level can store a record.
pub(crate) async fn is_supported(client: &Client) -> Result<bool> {
    let replies = client.admin().show_level().await;
    let mut levels = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let is_supported = levels.any(|reply| reply.level >= DRILL_LEVEL.0);

    // A nameserver of the first release does not know the request.
    let has_answer = replies.iter().any(|(_, reply)| {
        reply.as_ref().err().is_none_or(|refusal| refusal.code == Code::Malformed)
    });
    ensure!(has_answer, "no nameserver reports the format level: try again");
    Ok(is_supported)
}
