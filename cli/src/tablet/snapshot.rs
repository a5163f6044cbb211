//! Snapshots of one replica: `makesnapshot`, `pausesnapshot`, `recoversnapshot`, `sendsnapshot`.

use stela_proto::tablet as pb;

use super::{Session, one_line_answer, parse_partition};
use crate::print::Answer;

/// The tablet stops waiting this much earlier than the client, so that it can still report the follower's progress.
const REPLY_MARGIN_MS: u64 = 1000;

pub(super) async fn makesnapshot(session: &Session, args: &[&str]) -> Answer {
    let (tid, pid) = match partition_args(args, "Bad MakeSnapshot format") {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let request = pb::MakeSnapshotRequest { tid, pid };
    let result = session.call_tablet(async |mut client| client.make_snapshot(request).await).await;
    one_line_answer(result, "MakeSnapshot ok", "Fail to MakeSnapshot")
}

pub(super) async fn pausesnapshot(session: &Session, args: &[&str]) -> Answer {
    let (tid, pid) = match partition_args(args, "Bad PauseSnapshot format") {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let request = pb::ReplicaRequest { tid, pid };
    let paused = session.call_tablet(async |mut client| client.pause_snapshot(request).await).await;
    one_line_answer(paused, "PauseSnapshot ok", "Fail to PauseSnapshot")
}

pub(super) async fn recoversnapshot(session: &Session, args: &[&str]) -> Answer {
    let (tid, pid) = match partition_args(args, "Bad RecoverSnapshot format") {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let request = pb::ReplicaRequest { tid, pid };
    let recovered =
        session.call_tablet(async |mut client| client.recover_snapshot(request).await).await;
    one_line_answer(recovered, "RecoverSnapshot ok", "Fail to RecoverSnapshot")
}

pub(super) async fn sendsnapshot(session: &Session, args: &[&str]) -> Answer {
    let usage = "Bad SendSnapshot format";
    let Some(endpoint) = args.get(2) else { return Answer::failed(usage) };
    let (tid, pid) = match partition_args(args, usage) {
        Ok(partition) => partition,
        Err(text) => return Answer::failed(text),
    };

    let timeout_ms = u64::try_from(session.timeout.as_millis()).unwrap_or(u64::MAX);
    let wait_ms =
        u32::try_from(timeout_ms.saturating_sub(REPLY_MARGIN_MS).max(1)).unwrap_or(u32::MAX);
    let request = pb::SendSnapshotRequest { tid, pid, endpoint: (*endpoint).into(), wait_ms };
    let sent = session.call_tablet(async |mut client| client.send_snapshot(request).await).await;
    one_line_answer(sent, "SendSnapshot ok", "Fail to SendSnapshot")
}

/// Parses the first two arguments as a table id and a partition id.
fn partition_args(args: &[&str], usage: &'static str) -> Result<(u32, u32), &'static str> {
    let [tid, pid, ..] = args else { return Err(usage) };
    parse_partition(tid, pid)
}
