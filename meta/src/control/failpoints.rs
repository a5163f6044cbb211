//! Named failpoints between the steps of an operation: before a step is proposed, and after it is applied. The drill
//! `kill-during-operations` kills the nameserver at each of them.

use stela_common::failpoint;
use stela_meta_state::command::{ChangeInSync, Command};
use stela_meta_state::order::Order;
use stela_meta_state::state::State;

use crate::group::Group;

/// The position of a failpoint relative to its step.
#[derive(Clone, Copy, Debug)]
pub(crate) enum When {
    /// The step is decided but not yet proposed.
    Before,
    /// The step is applied, but nothing has acted on it yet.
    After,
}

/// Evaluates the failpoints of these commands and returns their step names. The operations are looked up in the state.
pub(crate) fn pass<'a>(
    group: &Group,
    commands: impl IntoIterator<Item = &'a Command>,
    when: When,
) -> Vec<String> {
    let mut names = Vec::new();
    for command in commands {
        failpoint::pass(|| {
            let name = group.store().read(|state| step_name(state, command))?;
            names.push(name.clone());
            Some(format!("{name}.{}", suffix(when)))
        });
    }
    names
}

/// Evaluates failpoints by the names returned earlier, because their operations may no longer be in the state.
pub(crate) fn pass_again(names: &[String], when: When) {
    for name in names {
        failpoint::pass(|| Some(format!("{name}.{}", suffix(when))));
    }
}

fn suffix(when: When) -> &'static str {
    match when {
        When::Before => "before",
        When::After => "after",
    }
}

/// Returns the step name of a command, or `None` if the command is not part of an operation.
fn step_name(state: &State, command: &Command) -> Option<String> {
    let kind = |op| state.ops.get(op).map(|op| op.kind.word());
    Some(match command {
        Command::CreateTable { .. } | Command::CreateDegradedTable { .. } => {
            "CreateTable.create".into()
        }
        Command::DropTable { .. } => "DropTable.drop".into(),
        Command::ConfirmDropped { .. } => "DropTable.confirm".into(),
        Command::Order(order) => format!("{}.order", operation_name(order)?),
        Command::SplitPartition(_) => "kSplitPartitionOP.elect".into(),
        Command::EndJob { job, .. } if state.jobs.get(job)?.split.is_some() => {
            "kSplitPartitionOP.end".into()
        }
        Command::StartOp { op } => format!("{}.start", kind(op)?),
        Command::RemoveReplica { op } => format!("{}.remove-replica", kind(op)?),
        Command::EndOp { op, .. } => format!("{}.end", kind(op)?),
        Command::UpdateOp { op, task, .. } => format!("{}.{task}", kind(op)?),
        Command::ConfirmRemoved { key, .. } => {
            let (_, op) = state.current_op(state.partitions.get(key)?)?;
            format!("{}.confirm-removed", op.kind.word())
        }
        Command::Elect(elect) => {
            let switch = state.partitions.get(&elect.key)?.switch?;
            format!("{}.elect", kind(&switch.op)?)
        }
        Command::ChangeInSync(ChangeInSync { key, in_sync, .. }) => {
            let partition = state.partitions.get(key)?;
            let (_, op) = state.current_op(partition)?;
            if in_sync.len() <= partition.in_sync.len() {
                return None;
            }
            format!("{}.in-sync", op.kind.word())
        }
        _ => return None,
    })
}

fn operation_name(order: &Order) -> Option<&'static str> {
    Some(match order {
        Order::AddReplica { .. } => "kAddReplicaOP",
        Order::DelReplica { .. } => "kDelReplicaOP",
        Order::Migrate { .. } => "kMigrateOP",
        Order::ChangeLeader { .. } => "kChangeLeaderOP",
        Order::OfflineEndpoint { .. } => "kOfflineReplicaOP",
        Order::RecoverEndpoint { .. } | Order::RecoverTable { .. } => "kRecoverTableOP",
        Order::MakeSnapshot { .. } => "kMakeSnapshotOP",
        Order::SplitTable { .. } => "kSplitPartitionOP",
        _ => return None,
    })
}
