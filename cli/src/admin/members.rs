//! `stela cluster members|add|promote|remove|replace|transfer-leader|forget`: membership changes of nameservers and
//! tablets.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::Admin;
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;
use stela_types::code::{Code, Refusal};

use super::{Cluster, block_on, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The delay between attempts while a nameserver is catching up.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Shows the nameservers.
pub(crate) fn show(cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let members = client.admin().members().await.map_err(with_prefix("no members"))?.members;

        let mut table = Table::new(&["id", "endpoint", "role", "answers", "behind"]);
        for member in members {
            let role = if member.leader {
                "leader"
            } else if member.voter {
                "voter"
            } else {
                "learner"
            };
            table.push(vec![
                Cell::number(member.id),
                Cell::text(member.endpoint),
                Cell::text(role),
                Cell::yes_no(member.answers),
                Cell::optional_number(member.behind),
            ]);
        }
        cluster.print_answer(&Answer::table(table))
    })
}

/// Changes the Raft membership. With `wait`, retries until the new nameserver has joined and caught up.
pub(crate) fn change(
    change: Change,
    endpoint: &str,
    instead_of: &str,
    wait: bool,
    cluster: &Cluster,
) -> Result<ExitCode> {
    let mut request = ChangeMembersRequest {
        change: change.into(),
        endpoint: endpoint.to_owned(),
        instead_of: instead_of.to_owned(),
    };

    block_on(async {
        let client = cluster.connect().await?;
        let admin = client.admin();
        if change == Change::Lead {
            // The request names the current leader, so that its retry does not make the successor transfer again.
            let members = admin.members().await.map(|reply| reply.members).unwrap_or_default();
            let leader = members.into_iter().find(|member| member.leader);
            request.instead_of = leader.map(|leader| leader.endpoint).unwrap_or_default();
        }

        cluster.print_answer(&Answer::done(apply(&admin, request, wait, cluster).await?))
    })
}

/// Sends a membership change, and describes the result. With `wait`, retries as [`change`] does.
pub(super) async fn apply(
    admin: &Admin,
    request: ChangeMembersRequest,
    wait: bool,
    cluster: &Cluster,
) -> Result<String> {
    let deadline = Instant::now() + Duration::from_secs(cluster.timeout);
    let mut last_error = String::new();
    while let Err(refusal) = admin.change_members(request.clone()).await {
        let is_retryable = wait && refusal.code == Code::InvalidParameter;
        if !is_retryable || Instant::now() >= deadline {
            // After a timeout or the loss of the quorum, the change may still take effect.
            let outcome = match refusal.code {
                Code::SetFailed | Code::UnknownOutcome | Code::NotLeader | Code::RpcFailed => {
                    "the outcome of the change is unknown"
                }
                _ => "the nameservers are not changed",
            };
            bail!("{outcome}: {}", refusal.text);
        }
        if last_error != refusal.text {
            crate::eprint_status(&format!("waits: {}", refusal.text));
            last_error = refusal.text;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    Ok(describe(admin, request.change(), &request.endpoint).await)
}

/// Describes the membership after a change.
async fn describe(admin: &Admin, change: Change, endpoint: &str) -> String {
    let members = admin.members().await.map(|reply| reply.members).unwrap_or_default();
    let voters: Vec<String> =
        members.into_iter().filter(|member| member.voter).map(|member| member.endpoint).collect();

    let outcome = match change {
        Change::Promote | Change::Replace => format!("{endpoint} votes now"),
        Change::Remove => format!("{endpoint} is removed, and its process ends"),
        Change::Lead => {
            return "another nameserver leads now; stela cluster members shows it".into();
        }
    };

    let list = voters.join(",");
    let advice = match voters.len() {
        0 => return outcome,
        even if even % 2 == 0 => "; with one more or one less the group survives as many failures",
        _ => "",
    };
    format!("{outcome}; use --nameservers={list} from now on{advice}")
}

/// Forgets a tablet that is permanently gone.
pub(crate) fn forget(endpoint: &str, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let forgotten: Result<_, Refusal> = client.admin().forget_tablet(endpoint).await;
        forgotten.map_err(with_prefix("the tablet is not forgotten"))?;
        cluster.print_answer(&Answer::done(format!("{endpoint} is forgotten")))
    })
}
