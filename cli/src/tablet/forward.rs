//! Tablet commands that are forwarded to the nameservers: `changerole`, `addreplica`, `delreplica`, `setttl`,
//! `deleteindex`.
//!
//! A tablet cannot change its own role or replicas (R1, R22). The client therefore asks the tablet for its nameservers
//! and sends the request to them, even while `auto_failover` is on. "ok" means that they have recorded the request.

use anyhow::{Result, anyhow};
use stela_client::{Admin, Client, Options};
use stela_proto::nameserver as ns;
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::schema::{Ttl, TtlKind};
use stela_types::wire;

use super::{Session, parse_partition};
use crate::print::{Answer, AnswerPart};
use crate::shell::unsigned;

const SETTTL_USAGE: &str = "Bad setttl format, eg setttl tid pid type ttl [index_name]";

pub(super) async fn changerole(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, role, rest @ ..] = args else { return Answer::failed("Bad changerole format") };
    let (tid, pid) = match parse_partition(tid, pid) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };
    let leads = match *role {
        "leader" => true,
        "follower" => false,
        _ => return Answer::failed("role must be leader or follower"),
    };

    // The term is validated but not used, because the nameservers assign epochs.
    if rest.first().is_some_and(|term| unsigned::<u64>(term).is_none()) {
        return Answer::failed("Invalid args, termid should be uint64_t");
    }
    change_role(session, tid, pid, leads).await
}

/// Connects to the nameservers of the tablet's cluster. Also returns the endpoint under which they know the tablet.
async fn nameservers(session: &Session) -> Result<(Admin, String)> {
    let mut tablet = session.connect().await?;
    let identity = tablet.identity(pb::IdentityRequest::default()).await;
    let identity = identity.map_err(|e| anyhow!("{}", e.message()))?.into_inner();

    let options = Options {
        cluster: Some(identity.cluster).filter(|name| !name.is_empty()),
        timeout: session.timeout,
        ..Options::new(identity.nameservers)
    };
    let client = Client::connect(options).await.map_err(anyhow::Error::msg)?;
    Ok((client.admin(), identity.endpoint))
}

fn table(tid: u32) -> ns::TableName {
    ns::TableName { tid, ..Default::default() }
}

/// Builds the answer from the command's messages. Most of them do not include the cause, which goes to standard error.
fn answer(result: Result<ns::WriteReply, Refusal>, ok: &str, failed: &str) -> Answer {
    match result {
        Ok(_) => Answer::done(ok),
        Err(refusal) => Answer::failed(failed).because(refusal.text),
    }
}

/// Makes a replica the leader or a follower. The nameservers assign the epoch, which is OpenMLDB's term.
async fn change_role(session: &Session, tid: u32, pid: u32, leads: bool) -> Answer {
    let failed = if leads { "Fail to change leader" } else { "Fail to change follower" };
    let (admin, endpoint) = match nameservers(session).await {
        Ok(connection) => connection,
        Err(cause) => return Answer::failed(failed).because(format!("{cause:#}")),
    };

    let is_leader = match admin.leads(tid, pid, &endpoint).await {
        Ok(is_leader) => is_leader,
        Err(refusal) => return Answer::failed(failed).because(refusal.text),
    };
    if is_leader == leads {
        return Answer::done("ChangeRole ok");
    }

    // Without a candidate, the nameservers choose the next leader.
    let to = if leads { endpoint.as_str() } else { "" };
    answer(admin.hand_over(tid, pid, to).await, "ChangeRole ok", failed)
}

pub(super) async fn addreplica(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, endpoint, ..] = args else { return Answer::failed("Bad addreplica format") };
    match parse_partition(tid, pid) {
        Ok((tid, pid)) => add_replica(session, tid, pid, endpoint).await,
        Err(text) => Answer::failed(text),
    }
}

/// Adds a replica of a partition to a tablet.
async fn add_replica(session: &Session, tid: u32, pid: u32, endpoint: &str) -> Answer {
    const FAILED: &str = "Fail to Add Replica";
    match nameservers(session).await {
        Ok((admin, _)) => {
            let result = admin.add_replica(table(tid), vec![pid], endpoint).await;
            answer(result, "AddReplica ok", FAILED)
        }
        Err(cause) => Answer::failed(FAILED).because(format!("{cause:#}")),
    }
}

pub(super) async fn delreplica(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, endpoint, ..] = args else { return Answer::failed("Bad delreplica format") };
    match parse_partition(tid, pid) {
        Ok((tid, pid)) => del_replica(session, tid, pid, endpoint).await,
        Err(text) => Answer::failed(text),
    }
}

/// Removes a replica of a partition from a tablet.
async fn del_replica(session: &Session, tid: u32, pid: u32, endpoint: &str) -> Answer {
    const FAILED: &str = "Fail to Del Replica";
    match nameservers(session).await {
        Ok((admin, _)) => {
            let result = admin.del_replica(table(tid), vec![pid], endpoint).await;
            answer(result, "DelReplica ok", FAILED)
        }
        Err(cause) => Answer::failed(FAILED).because(format!("{cause:#}")),
    }
}

pub(super) async fn setttl(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, rest @ ..] = args else { return Answer::failed(SETTTL_USAGE) };
    let parsed = match (unsigned(tid), unsigned::<u32>(pid)) {
        (Some(tid), Some(_)) => parse_ttl(rest).map(|(ttl, index)| (tid, ttl, index)),
        _ if rest.len() < 2 => Err(SETTTL_USAGE),
        _ => Err("Invalid args tid and pid should be uint32_t"),
    };

    match parsed {
        Ok((tid, ttl, index)) => set_ttl(session, tid, ttl, index).await,
        Err(text) => Answer::failed(text),
    }
}

/// Parses `absolute|latest n [index]` or `absandlat|absorlat n n [index]`. Any other type is an error, whereas OpenMLDB
/// would expire every row.
fn parse_ttl<'a>(words: &[&'a str]) -> Result<(Ttl, Option<&'a str>), &'static str> {
    let number = |text| unsigned(text).ok_or("Invalid args ttl which should be uint64_t");
    let (kind, abs, lat, index) = match *words {
        ["absolute", abs, ref rest @ ..] => (TtlKind::Absolute, number(abs)?, 0, rest),
        ["latest", lat, ref rest @ ..] => (TtlKind::Latest, 0, number(lat)?, rest),
        ["absandlat", abs, lat, ref rest @ ..] => {
            (TtlKind::AbsAndLat, number(abs)?, number(lat)?, rest)
        }
        ["absorlat", abs, lat, ref rest @ ..] => {
            (TtlKind::AbsOrLat, number(abs)?, number(lat)?, rest)
        }
        _ => return Err(SETTTL_USAGE),
    };
    Ok((Ttl { kind, abs, lat }, index.first().copied()))
}

/// Sets the TTL of one index, or of all indexes, for the entire table.
async fn set_ttl(session: &Session, tid: u32, ttl: Ttl, index: Option<&str>) -> Answer {
    let index = index.unwrap_or_default().to_owned();
    let change = Change::Ttl(ns::SetTtl { ttl: Some(wire::ttl(&ttl)), index });
    alter(session, tid, change, "Set ttl ok !", "Set ttl failed! ").await
}

async fn alter(session: &Session, tid: u32, change: Change, ok: &str, failed: &str) -> Answer {
    match nameservers(session).await {
        Ok((admin, _)) => answer(admin.alter_table(table(tid), change).await, ok, failed),
        Err(cause) => Answer::failed(failed).because(format!("{cause:#}")),
    }
}

pub(super) async fn deleteindex(session: &Session, args: &[&str]) -> Answer {
    let [tid, pid, index] = args else {
        let lines = ["Bad format", "usage: deleteindex tid pid index_name"];
        let parts = lines.map(|line| AnswerPart::Line(line.into())).into();
        return Answer { parts, failed: true, ..Answer::default() };
    };
    match parse_partition(tid, pid) {
        Ok((tid, _)) => delete_index(session, tid, index).await,
        Err(text) => Answer::failed(text),
    }
}

/// Deletes an index of a table.
async fn delete_index(session: &Session, tid: u32, index: &str) -> Answer {
    let change = Change::DeleteIndex(index.to_owned());
    alter(session, tid, change, "delete index ok", "Fail to delete index. error msg: ").await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ttl_arguments() {
        let read = |text: &'static str| {
            let words: Vec<&str> = text.split(' ').collect();
            parse_ttl(&words).map(|(ttl, index)| (ttl.to_string(), index))
        };
        assert_eq!(read("absolute 10"), Ok(("10min".into(), None)));
        assert_eq!(read("latest 3 i"), Ok(("3".into(), Some("i"))));
        assert_eq!(read("absandlat 10 3 i"), Ok(("10min&&3".into(), Some("i"))));
        assert_eq!(read("absorlat 10 3"), Ok(("10min||3".into(), None)));
        for bad in ["absolute", "absandlat 10", "later 10"] {
            assert_eq!(read(bad), Err(SETTTL_USAGE));
        }
        assert_eq!(read("latest x"), Err("Invalid args ttl which should be uint64_t"));
    }
}
