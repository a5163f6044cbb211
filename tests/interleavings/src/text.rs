//! Describes messages and states in the words of the scripts. An entry is written `offset@epoch`, an epoch `e2`, and a
//! version of the partition's metadata `v9`.

use stela_meta_state::command::Command;
use stela_replica::message::{Input, ToFollower, ToLeader};
use stela_types::eligibility::EligibilityChange;
use stela_types::ids::{Epoch, Offset, TabletId};
use stela_types::wire::{Member, View};

use crate::tablet::Tablet;

pub fn entries(entries: impl Iterator<Item = (Offset, Epoch)>) -> String {
    let entries: Vec<String> = entries.map(|(offset, epoch)| format!("{offset}@{epoch}")).collect();
    format!("[{}]", entries.join(" "))
}

fn tablets(tablets: &[TabletId]) -> String {
    let names: Vec<String> = tablets.iter().map(|id| format!("t{id}")).collect();
    format!("{{{}}}", names.join(" "))
}

fn members(members: &[Member]) -> String {
    let name = |member: &Member| {
        format!("t{}{}", member.tablet, if member.untrusted { ":untrusted" } else { "" })
    };
    format!("{{{}}}", members.iter().map(name).collect::<Vec<_>>().join(" "))
}

fn eligibility_change(change: &EligibilityChange) -> String {
    let mut text = String::new();
    if !change.revoked.is_empty() {
        text += &format!(" revoke={}", tablets(&change.revoked));
    }
    if let Some(limit) = change.commit_limit {
        text += &format!(" limit={}@{}", limit.offset, limit.epoch);
    }
    text
}

pub fn view(view: &View) -> String {
    let View { version, epoch, leader, eligibility, .. } = view;
    let mut text =
        format!("v{version} e{epoch} leader=t{leader} in_sync={}", members(&view.in_sync));
    if !eligibility.replicas.is_empty() {
        text += &format!(" eligible={}", tablets(&eligibility.replicas));
    }
    if let Some(limit) = eligibility.commit_limit {
        text += &format!(" limit={}@{}", limit.offset, limit.epoch);
    }
    if !view.held.is_empty() {
        text += &format!(" held={}", tablets(&view.held));
    }
    if eligibility.awaits_fencing {
        text += " awaits_fencing";
    }
    if view.last_unclean == *epoch {
        text += " unclean";
    }
    text
}

/// Describes a message to a tablet. Its first word is its kind.
pub fn message(input: &Input) -> String {
    match input {
        Input::View(decision) => format!("View v{}", decision.version),
        Input::Verdict { expected, .. } => format!("Rejected v{expected}"),
        Input::Drain { epoch, .. } => format!("Drain e{epoch}"),
        Input::FromLeader { message, .. } => match message {
            ToFollower::Lead { epoch } => format!("Lead e{epoch}"),
            ToFollower::CommonPoint { epoch, offset, .. } => {
                format!("CommonPoint e{epoch} {offset}")
            }
            ToFollower::NeedSnapshot { epoch, offset, .. } => {
                format!("NeedSnapshot e{epoch} {offset}")
            }
            ToFollower::Records { epoch, entries: records, .. } => {
                format!("Records e{epoch} {}", entries(records.iter().copied()))
            }
            ToFollower::Commit { epoch, commit } => format!("Commit e{epoch} {commit}"),
        },
        Input::FromFollower { message, .. } => match message {
            ToLeader::Hello { epoch, history, last, .. } => {
                format!("Hello e{epoch} last={last}@{}", history.epoch_at(*last))
            }
            ToLeader::Ack { epoch, offset, .. } => format!("Ack e{epoch} {offset}"),
            ToLeader::Left { epoch } => format!("Left e{epoch}"),
        },
        other => unreachable!("{other:?} is not a message"),
    }
}

/// Describes a command of the metadata group, unless it only keeps records.
pub fn command(command: &Command) -> Option<String> {
    let text = match command {
        Command::ChangeInSync(change) => format!(
            "Propose v{} e{} in_sync={}{}",
            change.expected,
            change.epoch,
            members(&change.in_sync),
            eligibility_change(&change.eligibility)
        ),
        Command::Register(_) => "Register".into(),
        Command::Offline { tablet, .. } => format!("declares t{tablet} offline"),
        Command::Online { tablet, .. } => format!("declares t{tablet} online"),
        Command::Elect(elect) => format!("elects t{}", elect.leader),
        Command::ConfirmEligible { tablet, .. } => {
            format!("confirms that t{tablet} has the entry at the limit")
        }
        Command::ConfirmFenced { .. } => "confirms that the former leaders are fenced".into(),
        Command::EndSwitch { why, .. } => format!("aborts the switch: {why}"),
        _ => return None,
    };
    Some(text)
}

pub fn tablet(tablet: &Tablet) -> String {
    let log = (1..).map(Offset).zip(tablet.written.entries.iter().map(|entry| entry.epoch));
    let mut text = format!("t{} e{} log={}", tablet.id, tablet.written.epoch, entries(log));
    if tablet.synced.entries != tablet.written.entries {
        text += &format!(" synced={}", tablet.synced.last());
    }

    let Some(process) = &tablet.process else { return text + " stopped" };
    let core = &process.core;
    let role = if core.serving() {
        "serving"
    } else if core.surrendered().is_some() {
        "surrendered"
    } else if core.leads() {
        "elected"
    } else {
        "follower"
    };
    format!("{text} commit={} {role}", core.commit())
}
