//! OpenMLDB commands that Stela does not support: cross-cluster replication and the ZooKeeper test commands. Each
//! validates its arguments with OpenMLDB's messages, and then fails.

use crate::print::Answer;
use crate::shell::{Confirm, unsigned};

/// Rejects a command that needs a second cluster. Tools look for `error msg` to detect a failure.
fn unsupported(failed: &str) -> Answer {
    let reason = "replication between clusters is not supported yet";
    Answer::failed(format!("{failed} error msg: {reason}"))
}

pub(super) fn addrepcluster(args: &[&str]) -> Answer {
    match args {
        [_, _, _] => unsupported("addrepcluster failed."),
        _ => Answer::failed(
            "addrepcluster format error. eg: addrepcluster zk_endpoints zk_path alias_name",
        ),
    }
}

pub(super) fn showrepcluster() -> Answer {
    unsupported("Fail to show replica.")
}

pub(super) fn removerepcluster(args: &[&str], prompt: &mut dyn Confirm) -> Answer {
    let Some(alias) = args.first() else {
        return Answer::failed("Bad format. eg removerepcluster dc2");
    };
    if prompt.confirm(&format!("Drop replica {alias}? yes/no")) {
        unsupported("remove failed.")
    } else {
        Answer::failed(format!("'drop {alias}' cmd is canceled!"))
    }
}

pub(super) fn switchmode(args: &[&str]) -> Answer {
    match args.first() {
        None => Answer::failed("Bad format"),
        Some(&"normal") => Answer::done("switchmode ok"),
        Some(&"leader") => unsupported("Fail to switch mode."),
        Some(_) => Answer::failed("invalid mode type"),
    }
}

pub(super) fn synctable(args: &[&str]) -> Answer {
    match args {
        [_, _, pid] if unsigned::<u32>(pid).is_none() => {
            Answer::failed("Invalid args. pid should be uint32_t")
        }
        [_, _] | [_, _, _] => unsupported("failed to synctable."),
        _ => {
            Answer::failed("Bad format for synctable! eg. synctable table_name cluster_alias [pid]")
        }
    }
}

pub(super) fn no_zookeeper(failed: &str) -> Answer {
    Answer::failed(failed).because("Stela has no ZooKeeper")
}
