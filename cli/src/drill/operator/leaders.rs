//! Moves the leadership of partitions and of the nameservers.

use anyhow::{Context as _, Result, bail};
use stela_doctor::names::ALL_JOBS;
use stela_doctor::upgrades::unfinished_upgrades;
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;

use super::Operator;
use super::wait::Wait;
use crate::drill::topology::Server;
use crate::local::server::Role;

const PRE_UPGRADE: &str = "pre-upgrade";
const POST_UPGRADE: &str = "post-upgrade";
/// The status of a job that has reached its goal.
const DONE: &str = "kDone";

impl Operator<'_> {
    pub(super) async fn move_leaders_away(&mut self, server: &Server) -> Result<()> {
        match server.role {
            Role::Tablet => self.run_job(PRE_UPGRADE, server).await,
            Role::Nameserver if self.topology.with_role(Role::Nameserver).len() == 1 => Ok(()),
            Role::Nameserver => {
                self.transfer_leadership("", |leader| leader != server.endpoint).await
            }
        }
    }

    pub(crate) async fn make_nameserver_lead(&mut self, endpoint: &str) -> Result<()> {
        self.transfer_leadership(endpoint, |leader| leader == endpoint).await
    }

    /// Transfers the nameservers' leadership to `target`, or to any if it is empty, until the leader is a wanted one.
    async fn transfer_leadership(
        &mut self,
        target: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let admin = self.client.admin();
        let wait = Wait::new("the leadership of the nameservers has not moved");
        loop {
            let members = admin.members().await.context("cannot list the nameservers")?.members;
            let Some(leader) = members.into_iter().find(|member| member.leader) else {
                self.pause(&wait, "no nameserver leads").await?;
                continue;
            };
            if is_wanted(&leader.endpoint) {
                return Ok(());
            }

            let request = ChangeMembersRequest {
                change: Change::Lead.into(),
                endpoint: target.to_owned(),
                instead_of: leader.endpoint,
            };
            let refusal = admin.change_members(request).await.err();
            let status = refusal.map_or_else(|| "the transfer has begun".to_owned(), |it| it.text);
            self.pause(&wait, &status).await?;
        }
    }

    /// Returns the tablets whose last `pre-upgrade` has not been followed by a successful `post-upgrade`.
    pub(crate) async fn tablets_without_leaders(&self) -> Result<Vec<Server>> {
        let reply = self.client.admin().show_jobs(ALL_JOBS).await;
        let jobs = reply.context("cannot list the jobs")?.jobs;

        let unfinished = unfinished_upgrades(&jobs);
        let mut tablets = self.topology.with_role(Role::Tablet);
        tablets.retain(|tablet| unfinished.contains(tablet.endpoint.as_str()));
        Ok(tablets)
    }

    /// Gives these servers the leaders back that a `pre-upgrade` has moved away, if there are any.
    pub(crate) async fn return_leaders(&mut self, servers: &[Server]) -> Result<()> {
        for tablet in self.tablets_without_leaders().await? {
            if servers.contains(&tablet) {
                self.run_job(POST_UPGRADE, &tablet).await?;
            }
        }
        Ok(())
    }

    /// Starts a job for a tablet, and waits until it has succeeded.
    async fn run_job(&mut self, kind: &str, tablet: &Server) -> Result<()> {
        let admin = self.client.admin();
        let endpoints = std::slice::from_ref(&tablet.endpoint);
        let started = admin.start_job(kind, endpoints, self.allows_single_replica).await;
        let id = started.with_context(|| format!("the {kind} of {tablet} was not started"))?.job;

        let mut wait = Wait::new(format!("the {kind} of {tablet} has not ended"));
        let mut progress = (0, String::new());
        loop {
            let jobs = admin.show_jobs(id).await.with_context(|| format!("job {id}"))?.jobs;
            let job = jobs.first().with_context(|| format!("job {id} is no longer recorded"))?;
            match job.status.as_str() {
                DONE => return Ok(()),
                status if job.end_time != 0 => {
                    bail!("the {kind} of {tablet} is {status}: {}", job.why)
                }
                _ => {}
            }

            // The reason of an open job shows how far its copies are.
            if (job.done, &job.why) != (progress.0, &progress.1) {
                progress = (job.done, job.why.clone());
                wait.note_progress();
            }

            if let Err(error) = self.pause(&wait, &format!("{kind}: {}", job.why)).await {
                // The job may have to copy replicas for a long time. It may also have ended by now.
                let _ = admin.cancel_job(id).await;
                return Err(error);
            }
        }
    }
}
