//! Runs operator jobs, such as `scaleout`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;

const JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a job and waits until it has succeeded.
///
/// # Errors
/// Fails if the job is rejected, fails, or does not end within a minute, in which case it is canceled.
pub async fn run_job(client: &Client, kind: &str, endpoints: &[String]) -> Result<()> {
    let admin = client.admin();
    let id = admin.start_job(kind, endpoints, false).await?.job;

    let started = Instant::now();
    loop {
        let jobs = admin.show_jobs(id).await?.jobs;
        let job = jobs.first().context("the job is not listed")?;
        if job.end_time != 0 {
            ensure!(job.status == "kDone", "{kind} did not succeed: {job:?}");
            return Ok(());
        }

        if started.elapsed() > JOB_TIMEOUT {
            admin.cancel_job(id).await?;
            bail!("{kind} timed out: {job:?}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
