//! `stela ops ok-to-stop`: asks whether servers can be stopped now without interrupting the cluster.

use std::process::ExitCode;

use anyhow::Result;
use stela_proto::nameserver::CheckStopReply;

use super::patience::Patience;
use super::{Cluster, block_on, with_prefix};
use crate::print::Answer;

/// The arguments of `stela ops ok-to-stop`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    /// The tablets and nameservers that would stop together. A host stands for all of its servers
    #[arg(value_name = "HOST[:PORT]", required = true, value_delimiter = ',')]
    servers: Vec<String>,
    /// Wait until the answer is yes, or until nothing has made progress for --timeout
    #[arg(long)]
    wait: bool,
    /// Accept that single-replica partitions, or a single nameserver, are unavailable while their server is down
    #[arg(long)]
    allow_single_replica: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Prints the answer. The exit status is 0 if it is yes.
pub(super) fn run(args: &Args) -> Result<ExitCode> {
    block_on(async {
        let client = args.cluster.connect().await?;
        let admin = client.admin();
        let servers = args.servers.join(", ");
        let mut patience = Patience::new(args.cluster.request_timeout());

        loop {
            let reply = admin.check_stop(&args.servers, args.allow_single_replica).await;
            let reply = reply.map_err(with_prefix(&format!("cannot check {servers}")))?;
            let is_final = reply.obstacles.is_empty()
                || !args.wait
                || !patience.wait(format!("waits: {}", reasons(&reply)), reply.is_loading).await;
            if is_final {
                return args.cluster.print_answer(&answer(&servers, &reply));
            }
        }
    })
}

fn reasons(reply: &CheckStopReply) -> String {
    let progress = Some(&reply.progress).filter(|progress| !progress.is_empty());
    let reasons: Vec<&str> = reply.obstacles.iter().chain(progress).map(String::as_str).collect();
    reasons.join("; ")
}

fn answer(servers: &str, reply: &CheckStopReply) -> Answer {
    if !reply.obstacles.is_empty() {
        return Answer::failed(format!("not ok to stop {servers}: {}", reasons(reply)));
    }
    match reply.warnings.join("; ").as_str() {
        "" => Answer::done(format!("ok to stop {servers}")),
        warnings => Answer::done(format!("ok to stop {servers}, but {warnings}")),
    }
}
