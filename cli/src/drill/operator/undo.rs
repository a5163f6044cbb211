//! Undoes the changes in the journal, after a procedure has failed, was interrupted or was killed.
//!
//! Invariant: each change is undone even if another one cannot be, and stays in the journal until it is.

use anyhow::{Context as _, Result, bail};
use stela_client::Code;
use tokio_util::sync::CancellationToken;

use super::Operator;
use crate::drill::control::Action;
use crate::drill::health;
use crate::drill::topology::{Server, describe};
use crate::local::server::Role;

impl Operator<'_> {
    /// Undoes all changes, and waits until the cluster is healthy.
    pub(crate) async fn undo(&mut self) -> Result<()> {
        let restored = self.restore_service().await;
        self.finish_undo(restored).await
    }

    /// Lets the waits of the cleanup continue after an interruption.
    pub(crate) fn begin_cleanup(&mut self) {
        self.interrupt = CancellationToken::new();
    }

    /// The first half of [`undo`](Self::undo): starts the servers and their recovery, and restores `auto_failover`.
    pub(crate) async fn restore_service(&mut self) -> Result<()> {
        let servers = self.servers_in_journal();
        let stopped = health::find_stopped(&self.security, &servers).await;
        let started = async {
            if !stopped.is_empty() {
                self.apply(Action::Start, &stopped).await?;
                self.print_step(&format!("started {}", describe(&stopped)));
            }
            self.await_joined(&servers).await
        };
        let started = started.await;

        let restored = self.restore_auto_failover().await;
        started.and(restored)?;
        self.request_recovery(&servers).await
    }

    /// The second half: drops the table, and returns the leaders. `restored` is the outcome of the first half.
    pub(crate) async fn finish_undo(&mut self, restored: Result<()>) -> Result<()> {
        let dropped = self.drop_table().await;
        restored?;

        let servers = self.servers_in_journal();
        if !servers.is_empty() {
            self.await_health(None).await?;
            self.return_leaders(&servers).await?;
        }
        if let Some(server) = &self.may_still_stop {
            bail!("{server} may still stop, because its hook has timed out: check it");
        }
        self.record_recovery().await?;
        dropped
    }

    async fn drop_table(&mut self) -> Result<()> {
        let Some(table) = self.journal.changes().table.clone() else { return Ok(()) };

        // The table is recorded before it is created. After a switchover, only the new primary can drop it.
        let tables = health::all_tables(&self.client).await?;
        if tables.iter().any(|row| health::table_name(row) == table) {
            let dropped = self.client.admin().drop_table("", &table).await;
            let is_standby = dropped.as_ref().is_err_and(|error| error.code == Code::Standby);
            let remedy =
                if is_standby { " here: drop it on the primary, and repeat this" } else { "" };
            dropped.with_context(|| format!("cannot drop the table {table}{remedy}"))?;
        }
        self.journal.update(|changes| changes.table = None).await
    }

    /// Returns the servers that may be stopped. Only members of the cluster count, because a server may have been
    /// removed since, and because no other address must reach the hook.
    fn servers_in_journal(&self) -> Vec<Server> {
        let changes = self.journal.changes();
        let is_recorded = |server: &&Server| match server.role {
            Role::Nameserver => changes.nameservers.contains(&server.endpoint),
            Role::Tablet => changes.tablets.contains(&server.endpoint),
        };
        self.topology.servers.iter().filter(is_recorded).cloned().collect()
    }
}
