//! `stela cluster replace-machine`: moves the vote and the replicas of one machine to another.
//!
//! Invariant: each step is skipped if it is already done, so the command can be repeated after an interruption.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use stela_client::Admin;
use stela_client::secure::Security;
use stela_proto::nameserver::change_members_request::Change;
use stela_proto::nameserver::{ChangeMembersRequest, ShowPlacementReply, TabletPlacement};
use stela_types::locality::is_on_server;

use super::patience::Patience;
use super::{Cluster, block_on, jobs, members, with_prefix};
use crate::print::Answer;

/// The arguments of `stela cluster replace-machine`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    /// The host of the old machine, or the addresses of its servers, separated by commas
    #[arg(value_name = "OLD")]
    old: String,
    /// The same for the new machine
    #[arg(value_name = "NEW")]
    new: String,
    #[command(flatten)]
    cluster: Cluster,
}

/// The addresses of the servers on one machine.
#[derive(Default)]
struct Machine {
    nameservers: Vec<String>,
    tablets: Vec<String>,
}

impl Machine {
    /// Finds the servers that `names` selects, or only those that are running.
    fn find(placement: &ShowPlacementReply, names: &str, only_running: bool) -> Self {
        let is_selected = |endpoint: &str, is_running: bool| {
            (is_running || !only_running)
                && names.split(',').any(|name| is_on_server(endpoint, name))
        };
        let nameservers =
            placement.nameservers.iter().filter(|row| is_selected(&row.endpoint, row.responsive));
        let tablets =
            placement.tablets.iter().filter(|row| is_selected(&row.endpoint, row.healthy));

        Self {
            nameservers: nameservers.map(|row| row.endpoint.clone()).collect(),
            tablets: tablets.map(|row| row.endpoint.clone()).collect(),
        }
    }

    /// Returns the role of a server that this machine has, and that its replacement does not run yet.
    fn missing_on(&self, replacement: &Self) -> Option<&'static str> {
        if replacement.nameservers.len() < self.nameservers.len() {
            Some("nameserver")
        } else if replacement.tablets.is_empty() && !self.tablets.is_empty() {
            Some("tablet")
        } else {
            None
        }
    }
}

/// Replaces the machine, and waits until the new one has all of its data.
pub(super) fn run(args: &Args) -> Result<ExitCode> {
    block_on(async {
        let client = args.cluster.connect().await?;
        let admin = client.admin();
        let (old, new) = await_new_servers(&admin, args).await?;

        // The quorum comes first, because everything else needs it.
        let mut notes = Vec::new();
        for (from, to) in old.nameservers.iter().zip(&new.nameservers) {
            if from != to {
                notes.push(replace_nameserver(&admin, from, to, &args.cluster).await?);
            }
        }

        // A tablet that has returned at its address with an empty disk gets its replicas back.
        let (returned, retired): (Vec<String>, Vec<String>) =
            old.tablets.into_iter().partition(|tablet| new.tablets.contains(tablet));
        if !returned.is_empty() {
            jobs::complete(&admin, "recoverdata", &[]).await?;
        }
        if !retired.is_empty() {
            jobs::complete(&admin, "scalein", &retired).await?;
            notes.extend(forget_stopped_tablets(&admin, &retired).await?);
        }

        notes.insert(0, format!("{} has replaced {}", args.new, args.old));
        args.cluster.print_answer(&Answer::done(notes.join("; ")))
    })
}

/// Returns the servers of both machines, once the new one runs each kind of server that the old one has.
async fn await_new_servers(admin: &Admin, args: &Args) -> Result<(Machine, Machine)> {
    let mut patience = Patience::new(args.cluster.request_timeout());
    loop {
        let placement = list_servers(admin).await?;
        let old = Machine::find(&placement, &args.old, false);
        let new = Machine::find(&placement, &args.new, true);
        ensure!(
            !old.nameservers.is_empty() || !old.tablets.is_empty(),
            "no server is known at {}: it has been replaced already, or stela cluster placement shows its address",
            args.old
        );

        let is_drained =
            |row: &&TabletPlacement| row.leaving && new.tablets.contains(&row.endpoint);
        if let Some(TabletPlacement { endpoint, .. }) = placement.tablets.iter().find(is_drained) {
            bail!(
                "{endpoint} is drained: end that with stela ops scaleout, and repeat this command"
            );
        }

        let missing = match old.missing_on(&new) {
            None if !has_ready_successors(&old, &new).await => Some("nameserver"),
            missing => missing,
        };
        let Some(role) = missing else { return Ok((old, new)) };
        let reason = format!("no new {role} has joined at {}", args.new);
        if !patience.wait(format!("waits: {reason}"), false).await {
            bail!("{reason}: start it with an empty directory, and repeat this command");
        }
    }
}

/// Returns whether each nameserver that keeps its address is ready. The leader still lists one that has just stopped as
/// responsive, and no later step would notice that.
async fn has_ready_successors(old: &Machine, new: &Machine) -> bool {
    let security = Security::process_default();
    for endpoint in new.nameservers.iter().filter(|endpoint| old.nameservers.contains(endpoint)) {
        if security.get(endpoint, "/readyz").await.is_err() {
            return false;
        }
    }
    true
}

async fn list_servers(admin: &Admin) -> Result<ShowPlacementReply> {
    admin.show_placement().await.map_err(with_prefix("cannot list the servers"))
}

async fn replace_nameserver(
    admin: &Admin,
    old: &str,
    new: &str,
    cluster: &Cluster,
) -> Result<String> {
    let apply = async |change: Change, endpoint: &str, instead_of: &str| {
        let request = ChangeMembersRequest {
            change: change.into(),
            endpoint: endpoint.to_owned(),
            instead_of: instead_of.to_owned(),
        };
        let wait_for_catch_up = true;
        members::apply(admin, request, wait_for_catch_up, cluster).await
    };

    let nameservers = list_servers(admin).await?.nameservers;
    let voters: Vec<&str> =
        nameservers.iter().filter(|row| row.voter).map(|row| row.endpoint.as_str()).collect();
    if voters == [old] {
        // The only voter has nobody to hand over to, so the swap takes two steps.
        apply(Change::Promote, new, "").await?;
    } else if !voters.contains(&new) {
        return apply(Change::Replace, new, old).await;
    }
    apply(Change::Remove, old, "").await
}

/// Forgets the drained tablets that have stopped, and returns what is left to do for the others.
async fn forget_stopped_tablets(admin: &Admin, drained: &[String]) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for tablet in list_servers(admin).await?.tablets {
        let endpoint = &tablet.endpoint;
        if !drained.contains(endpoint) {
            continue;
        }

        if tablet.healthy {
            notes.push(format!(
                "{endpoint} is drained: stop it, and run stela cluster forget {endpoint}"
            ));
        } else {
            let forgotten = admin.forget_tablet(endpoint).await;
            forgotten.map_err(with_prefix(&format!("cannot forget {endpoint}")))?;
        }
    }
    Ok(notes)
}
