//! Commands for manual failover and recovery, and commands that move replicas.
//!
//! Only the arguments are validated here; the nameserver checks everything else. "ok" means that the operation is
//! recorded, and `showopstatus` shows its progress.

use stela_proto::nameserver as pb;
use stela_types::code::Refusal;

use super::Session;
use crate::print::Answer;
use crate::shell::{pid_group, unsigned};

const INVALID_PID: &str = "Invalid args. pid should be uint32_t";

/// The nameserver's reply to a write.
type WriteResult = Result<pb::WriteReply, Refusal>;

/// Builds the answer of a command whose message omits the cause if no server responded.
fn answer_quietly(result: WriteResult, ok: &str, failed: &str) -> Answer {
    match result {
        Ok(_) => Answer::done(ok),
        Err(refusal) => Answer::refused(failed, &refusal),
    }
}

/// Builds the answer of a command whose message always includes the cause.
fn answer_with_cause(result: WriteResult, ok: &str, failed: &str) -> Answer {
    match result {
        Ok(_) => Answer::done(ok),
        Err(refusal) => Answer::failed(format!("{failed}{}", refusal.text)),
    }
}

/// Builds the answer of a command whose message includes the error code and the cause.
fn answer_with_code(result: WriteResult, ok: &str, failed: &str) -> Answer {
    match result {
        Ok(_) => Answer::done(ok),
        Err(Refusal { code, text }) => {
            Answer::failed(format!("{failed}ReturnCode[{}]{text}", code as i32))
        }
    }
}

/// Removes the word `force` from the end of a command that has all of its `required` arguments without it. Returns
/// whether it was there.
fn strip_force<'a, 'b>(args: &'a [&'b str], required: usize) -> (&'a [&'b str], bool) {
    match args {
        [others @ .., "force"] if others.len() >= required => (others, true),
        _ => (args, false),
    }
}

fn bad_format() -> Answer {
    Answer::failed("Bad format")
}

impl Session {
    /// Returns `name` qualified with the selected database.
    pub(super) fn table(&self, name: &str) -> pb::TableName {
        pb::TableName { db: self.db(), name: name.into(), tid: 0 }
    }
}

pub(super) async fn offlineendpoint(session: &Session, args: &[&str]) -> Answer {
    let (args, is_forced) = strip_force(args, 1);
    let Some(endpoint) = args.first() else { return bad_format() };
    let concurrency = match args.get(1).map(|text| text.parse::<i32>()) {
        None => 0,
        Some(Ok(concurrency @ 1..)) => concurrency.unsigned_abs(),
        Some(Ok(_)) => {
            return Answer::failed("Invalid args. concurrency should be greater than 0");
        }
        Some(Err(_)) => return Answer::failed("Invalid args. concurrency should be uint32_t"),
    };

    let admin = session.client.admin();
    let result = if is_forced {
        admin.force_offline_endpoint(endpoint, concurrency).await
    } else {
        admin.offline_endpoint(endpoint, concurrency).await
    };
    answer_quietly(result, "offline endpoint ok", "failed to offline endpoint. error msg: ")
}

pub(super) async fn recoverendpoint(session: &Session, args: &[&str]) -> Answer {
    let Some(endpoint) = args.first() else { return bad_format() };
    let need_restore = match args.get(1).map(|text| text.to_ascii_lowercase()).as_deref() {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => {
            return Answer::failed("Invalid args. need_restore should be true or false");
        }
    };
    let concurrency = match args.get(2).map(|text| unsigned::<u32>(text)) {
        None => 0,
        Some(Some(concurrency)) => concurrency,
        Some(None) => return Answer::failed("Invalid args. concurrency should be uint32"),
    };

    let result = session.client.admin().recover_endpoint(endpoint, need_restore, concurrency).await;
    answer_quietly(result, "recover endpoint ok", "failed to recover endpoint. error msg: ")
}

pub(super) async fn recovertable(session: &Session, args: &[&str]) -> Answer {
    let [table, pid, endpoint, ..] = args else { return bad_format() };
    let Some(pid) = unsigned(pid) else { return Answer::failed(INVALID_PID) };
    let result = session.client.admin().recover_table(session.table(table), pid, endpoint).await;
    answer_with_cause(result, "recover table ok", "Fail to recover table. error msg:")
}

pub(super) async fn changeleader(session: &Session, args: &[&str]) -> Answer {
    let [table, pid, candidate @ ..] = args else { return bad_format() };
    let Some(pid) = unsigned(pid) else { return Answer::failed(INVALID_PID) };
    let candidate = candidate.first().map(|word| if *word == "auto" { "" } else { word });

    let admin = session.client.admin();
    let result = admin.change_leader_by_hand(&session.db(), table, pid, candidate).await;
    let ok = "change leader ok. If there are writing operations while changing a leader, it may cause data loss.";
    answer_with_cause(result, ok, "failed to change leader. error msg: ")
}

pub(super) async fn migrate(session: &Session, args: &[&str]) -> Answer {
    let (args, is_forced) = strip_force(args, 4);
    let [from, table, pids, to, ..] = args else {
        return Answer::failed("Bad format. eg, migrate 127.0.0.1:9991 table1 1-10 127.0.0.1:9992");
    };
    if from == to {
        return Answer::failed("migrate error. src_endpoint is same as des_endpoint");
    }
    let pids = match pid_group(pids) {
        Ok(pids) => pids,
        Err(error) => return Answer::error(&error),
    };

    let admin = session.client.admin();
    let result = if is_forced {
        admin.force_migrate(from, session.table(table), pids, to).await
    } else {
        admin.migrate(from, session.table(table), pids, to).await
    };
    answer_with_cause(result, "partition migrate ok", "failed to migrate partition. error msg: ")
}

pub(super) async fn addreplica(session: &Session, args: &[&str]) -> Answer {
    let ReplicaArgs { table, pids, endpoint } = match replica_args(args) {
        Ok(parsed) => parsed,
        Err(answer) => return answer,
    };
    let result = session.client.admin().add_replica(session.table(table), pids, endpoint).await;
    answer_with_cause(result, "AddReplica ok", "Fail to addreplica. error msg:")
}

pub(super) async fn delreplica(session: &Session, args: &[&str]) -> Answer {
    let (args, is_forced) = strip_force(args, 3);
    let ReplicaArgs { table, pids, endpoint } = match replica_args(args) {
        Ok(parsed) => parsed,
        Err(answer) => return answer,
    };

    let admin = session.client.admin();
    let result = if is_forced {
        admin.force_del_replica(session.table(table), pids, endpoint).await
    } else {
        admin.del_replica(session.table(table), pids, endpoint).await
    };

    if let Ok(reply) = &result
        && !reply.warning.is_empty()
    {
        crate::eprint_status(&format!("warning: {}", reply.warning));
    }
    answer_with_cause(result, "DelReplica ok", "Fail to delreplica. error msg:")
}

/// The arguments of `addreplica` and `delreplica`.
struct ReplicaArgs<'a> {
    table: &'a str,
    pids: Vec<u32>,
    endpoint: &'a str,
}

fn replica_args<'a>(args: &[&'a str]) -> Result<ReplicaArgs<'a>, Answer> {
    let [table, pids, endpoint, ..] = args else { return Err(bad_format()) };
    let pids = pid_group(pids).map_err(|error| Answer::error(&error))?;
    Ok(ReplicaArgs { table, pids, endpoint })
}

pub(super) async fn updatetablealive(session: &Session, args: &[&str]) -> Answer {
    let [table, pid, endpoint, alive, ..] = args else { return bad_format() };
    let alive = match *alive {
        "yes" => true,
        "no" => false,
        _ => return Answer::failed("is_alive should be yes or no"),
    };
    let pid = match *pid {
        "*" => None,
        pid => match unsigned(pid) {
            Some(pid) => Some(pid),
            None => return Answer::failed(INVALID_PID),
        },
    };

    let admin = session.client.admin();
    let result = admin.update_table_alive(session.table(table), pid, endpoint, alive).await;
    answer_with_cause(result, "update ok", "Fail to update table alive. error msg: ")
}

pub(super) async fn makesnapshot(session: &Session, args: &[&str]) -> Answer {
    let [table, pid, ..] = args else { return bad_format() };
    let Some(pid) = unsigned(pid) else { return Answer::failed(INVALID_PID) };
    let result = session.client.admin().make_snapshot(session.table(table), pid).await;
    answer_quietly(result, "MakeSnapshot ok", "Fail to makesnapshot. error msg:")
}

pub(super) async fn cancelop(session: &Session, args: &[&str]) -> Answer {
    let Some(id) = args.first() else {
        return Answer::failed("bad cancelop format, eg cancelop 1002");
    };
    let Some(id) = unsigned(id) else {
        return Answer::failed("Invalid args. op_id should be uint64_t");
    };
    let result = session.client.admin().cancel_op(id).await;
    answer_with_code(result, "Cancel op ok!", "Cancel op failed, error msg: ")
}

pub(super) async fn deleteop(session: &Session, args: &[&str]) -> Answer {
    let Some(id_or_status) = args.first() else {
        return Answer::failed("bad deleteop format, eg: deleteop 1002, deleteop doing");
    };

    let admin = session.client.admin();
    let result = match (unsigned(id_or_status), id_or_status.to_ascii_lowercase().as_str()) {
        (Some(id), _) => admin.delete_op(id).await,
        (None, status @ ("done" | "failed" | "canceled")) => {
            admin.delete_ops(status, &session.db()).await
        }
        _ => return Answer::failed("invalid args"),
    };
    answer_with_code(result, "Delete op ok!", "Delete op failed, error msg: ")
}
