//! OpenMLDB's commands for replication between clusters: `addrepcluster`, `showrepcluster`, `removerepcluster`,
//! `switchmode` and `synctable`. The ZooKeeper addresses and path of the other cluster are its nameservers and its
//! name.

use stela_doctor::standbys::first_problem;
use stela_proto::common::ReplicationMode;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{AddStandby, ShowReplicationReply};
use stela_types::code::{Code, Refusal};

use super::Session;
use crate::admin::standby::status::lag_cell;
use crate::print::{Answer, Cell, Table};
use crate::shell::{Confirm, unsigned};

const COLUMNS: [&str; 7] = ["zk_endpoints", "zk_path", "alias", "state", "age", "lag", "lag_bytes"];

fn rejected(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

/// Returns the state of replication, if the cluster is in OpenMLDB's mode `leader`.
async fn status_of_leader(session: &Session) -> Result<ShowReplicationReply, Refusal> {
    let status = session.client.admin().show_replication().await?;
    if status.leader_mode { Ok(status) } else { Err(rejected("cur nameserver is not leader mode")) }
}

pub(super) async fn addrepcluster(session: &Session, args: &[&str]) -> Answer {
    let [endpoints, path, alias, ..] = args else {
        return Answer::failed(
            "addrepcluster format error. eg: addrepcluster zk_endpoints zk_path alias_name",
        );
    };

    let add = AddStandby {
        alias: (*alias).to_owned(),
        nameservers: endpoints.split(',').map(Into::into).collect(),
        cluster: path.trim_start_matches('/').to_owned(),
        ..AddStandby::default()
    };

    let added = async {
        status_of_leader(session).await?;
        session.client.admin().change_replication(Change::Add(add)).await
    };
    match added.await {
        // The misspelling is OpenMLDB's, and scripts look for it.
        Ok(_) => Answer::done("adrepcluster ok"),
        Err(e) => Answer::refused("addrepcluster failed. error msg: ", &e),
    }
}

pub(super) async fn showrepcluster(session: &Session) -> Answer {
    let failure = "Fail to show replica. error msg: ";
    let status = match session.client.admin().show_replication().await {
        Ok(status) if status.mode() == ReplicationMode::Standby => {
            return Answer::failed(format!(
                "{failure}cur nameserver is not leader, is follower cluster"
            ))
            .because("stela replication status works on a standby too");
        }
        Ok(status) => status,
        Err(e) => return Answer::refused(failure, &e),
    };

    let mut table = Table::new(&COLUMNS);
    for row in status.clusters.iter().filter(|row| !row.is_self) {
        table.push(vec![
            Cell::text(row.nameservers.join(",")),
            Cell::text(format!("/{}", row.cluster)),
            Cell::text(&row.alias),
            Cell::text(if row.connected { "kClusterHealthy" } else { "kClusterOffline" }),
            Cell::age(row.age_ms),
            lag_cell(row.lag_ms),
            Cell::number(row.lag_bytes),
        ]);
    }
    Answer::table(table)
}

pub(super) async fn removerepcluster(
    session: &Session,
    args: &[&str],
    prompt: &mut dyn Confirm,
) -> Answer {
    let Some(alias) = args.first() else {
        return Answer::failed("Bad format. eg removerepcluster dc2");
    };
    if !prompt.confirm(&format!("Drop replica {alias}? yes/no")) {
        return Answer::failed(format!("'drop {alias}' cmd is canceled!"));
    }

    match session.client.admin().change_replication(Change::Remove((*alias).to_owned())).await {
        Ok(reply) if reply.warning.is_empty() => Answer::done("remove replica cluster ok"),
        Ok(reply) => Answer::done("remove replica cluster ok").because(reply.warning),
        Err(e) => Answer::refused("remove failed. error msg: ", &e),
    }
}

pub(super) async fn switchmode(
    session: &Session,
    args: &[&str],
    prompt: &mut dyn Confirm,
) -> Answer {
    let is_leader = match args.first() {
        None => return Answer::failed("Bad format"),
        Some(&"normal") => false,
        Some(&"leader") => true,
        Some(_) => return Answer::failed("invalid mode type"),
    };

    match set_mode(session, is_leader, prompt).await {
        Ok(()) => Answer::done("switchmode ok"),
        Err(e) => Answer::refused("Fail to switch mode. error msg: ", &e),
    }
}

/// Sets the mode. On a standby, `leader` is a failover, and `normal` makes the cluster independent. Either opens a
/// removed standby.
async fn set_mode(
    session: &Session,
    is_leader: bool,
    prompt: &mut dyn Confirm,
) -> Result<(), Refusal> {
    let admin = session.client.admin();
    let status = match admin.show_replication().await {
        // A cluster of an older release is always in the mode `normal`.
        Err(e) if e.code == Code::LevelTooLow && !is_leader => return Ok(()),
        status => status?,
    };

    let prompt_text = if is_leader {
        "Fail over to this standby, and lose the writes that it lacks? yes/no"
    } else {
        "End the replication to this standby? yes/no"
    };
    if status.mode() == ReplicationMode::Standby && !prompt.confirm(prompt_text) {
        return Err(rejected("the command is canceled"));
    }

    if status.read_only.is_some() {
        admin.change_replication(Change::Open(true)).await?;
    }

    let change = match status.mode() {
        ReplicationMode::Standby if is_leader => {
            Change::Failover(status.generation.unwrap_or_default())
        }
        ReplicationMode::Standby => Change::Detach(true),
        _ if status.leader_mode == is_leader => return Ok(()),
        _ => Change::LeaderMode(is_leader),
    };
    admin.change_replication(change).await.map(drop)
}

pub(super) async fn synctable(session: &Session, args: &[&str]) -> Answer {
    let (name, alias, pid) = match args {
        [name, alias] => (name, alias, None),
        [name, alias, pid] => match unsigned::<u32>(pid) {
            None => return Answer::failed("Invalid args. pid should be uint32_t"),
            pid => (name, alias, pid),
        },
        _ => {
            return Answer::failed(
                "Bad format for synctable! eg. synctable table_name cluster_alias [pid]",
            );
        }
    };

    match check_replicated(session, name, alias, pid).await {
        Ok(()) => Answer::done("synctable ok"),
        Err(e) => Answer::refused("failed to synctable. error msg: ", &e),
    }
}

/// Checks that a table is being replicated to a standby. Nothing has to be started, because a standby copies every
/// table automatically.
async fn check_replicated(
    session: &Session,
    name: &str,
    alias: &str,
    pid: Option<u32>,
) -> Result<(), Refusal> {
    let status = status_of_leader(session).await?;
    let db = session.db();
    let table = session.client.table(&db, name).await.map_err(|e| match e.code {
        Code::TableNotFound => rejected("table does not exist!"),
        _ => e,
    })?;

    let standby = status.clusters.iter().find(|row| row.alias == alias && !row.is_self);
    let standby = standby.ok_or_else(|| rejected("replica name not found"))?;
    if !standby.connected {
        return Err(rejected(format!("replica cluster not healthy: {}", first_problem(standby))));
    }
    if pid.is_some_and(|pid| pid >= table.schema().partition_num) {
        return Err(rejected("table has no current pid"));
    }

    let Some(copy) = standby.tables.iter().find(|table| table.db == db && table.name == name)
    else {
        let databases = status.databases.join(", ");
        return Err(rejected(format!("only these databases are replicated: {databases}")));
    };
    if !copy.problem.is_empty() {
        return Err(rejected(format!("replica cluster not healthy: {}", copy.problem)));
    }
    Ok(())
}
