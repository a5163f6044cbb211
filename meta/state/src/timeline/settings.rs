//! The events of settings. Each function receives the state before the command.

use std::collections::BTreeMap;

use stela_types::defaults::REPLICAS;
use stela_types::level::Level;
use stela_types::options::TableOption;
use stela_types::schema::OptionChanges;

use super::REQUESTED;
use crate::command::AccessChange;
use crate::event::{Event, EventKind};
use crate::state::{
    AUTO_BALANCE, BACKUP_SCHEDULE, BACKUP_SETTINGS, CLUSTER_ID, DEFAULT_MIN_INSYNC,
    LEADERS_TOGETHER, NEWER_BACKUP_SETTINGS, State,
};

/// The settings whose values are known to contain no secret.
const PUBLIC_SETTINGS: [&str; 4] =
    ["auto_failover", AUTO_BALANCE, LEADERS_TOGETHER, DEFAULT_MIN_INSYNC];

pub(super) fn requested(text: impl Into<String>) -> Event {
    Event::new(EventKind::Setting, text, REQUESTED)
}

pub(super) fn config(state: &State, key: &str, value: &str, client: &str) -> Option<Event> {
    let is_backup_status = key != BACKUP_SCHEDULE
        && (BACKUP_SETTINGS.contains(&key) || NEWER_BACKUP_SETTINGS.contains(&key));
    let is_unchanged = state.config.get(key).is_some_and(|setting| setting.value == value);
    if key == CLUSTER_ID || is_backup_status || is_unchanged {
        return None;
    }

    let text = if PUBLIC_SETTINGS.contains(&key) {
        format!("{key} set to {}", value.to_ascii_lowercase())
    } else {
        format!("{key} changed")
    };

    // The client's port differs for every connection, and identifies nobody.
    Some(match client.rsplit_once(':') {
        Some((host, _port)) => {
            Event::new(EventKind::Setting, text, format!("{REQUESTED} at {host}"))
        }
        None => requested(text),
    })
}

pub(super) fn table_options(
    state: &State,
    db: &str,
    name: &str,
    changes: &OptionChanges,
) -> Option<Event> {
    let table = state.table(db, name)?;
    let before = table.options;
    let after = changes.apply(before);
    let differences: Vec<String> = TableOption::ALL
        .iter()
        .map(|option| (option.name, option.value(&before), option.value(&after)))
        .chain(
            changes.replicas.map(|new| (REPLICAS, table.replica_num.to_string(), new.to_string())),
        )
        .filter(|(_, old, new)| old != new)
        .map(|(option, old, new)| format!("{option} changed from '{old}' to '{new}'"))
        .collect();
    (!differences.is_empty()).then(|| requested(differences.join(", ")).with_table(db, name))
}

pub(super) fn quota(db: &str, max_bytes: Option<u64>, write_rate: Option<u64>) -> Event {
    let limits = [("size", max_bytes, "bytes"), ("write rate", write_rate, "bytes/s")];
    let limits: Vec<String> = limits
        .into_iter()
        .filter_map(|(name, limit, unit)| match limit? {
            0 => Some(format!("{name} unlimited")),
            limit => Some(format!("{name} {limit} {unit}")),
        })
        .collect();

    let database =
        if db.is_empty() { "the default database".to_owned() } else { format!("database {db}") };
    requested(format!("quota of {database} set: {}", limits.join(", ")))
}

pub(super) fn table_defaults(db: &str, changes: &BTreeMap<String, String>) -> Option<Event> {
    let assignments: Vec<String> =
        changes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    (!changes.is_empty()).then(|| {
        requested(format!("table defaults of database {db} set: {}", assignments.join(", ")))
    })
}

pub(super) fn level(state: &State, level: Level) -> Option<Event> {
    let text = format!("format level raised to {level}");
    (level > state.level)
        .then(|| Event::new(EventKind::Setting, text, "all running servers support it"))
}

/// Describes a boolean setting that changes its value. Turning it off is a warning.
fn toggle(name: &str, was_on: bool, new_value: Option<bool>) -> Option<Event> {
    let is_on = new_value?;
    if is_on == was_on {
        return None;
    }
    let value = if is_on { "on" } else { "off" };
    Some(requested(format!("{name} turned {value}")).warning_if(!is_on))
}

/// Describes a change of the access policy. Users stay unnamed, because only admins may list them.
pub(super) fn access(state: &State, change: &AccessChange) -> Vec<Event> {
    let events = match change {
        AccessChange::Switch { on, tls } => {
            let access = state.access();
            vec![
                toggle("authentication", access.on, *on),
                toggle("mandatory TLS", access.tls, *tls),
            ]
        }
        AccessChange::ServersTls(is_required) => {
            let access = state.access();
            vec![toggle(
                "mandatory TLS between servers",
                access.servers_tls,
                Some(*is_required && access.on),
            )]
        }
        AccessChange::Change { password, roles, tokens, .. } => vec![
            password.is_some().then(|| requested("password of a user changed")),
            (!roles.is_empty()).then(|| requested("roles of a user changed")),
            (!tokens.is_empty()).then(|| requested("tokens of a user changed")),
        ],
        AccessChange::Create { .. } => vec![Some(requested("user created"))],
        AccessChange::Remove { .. } => vec![Some(requested("user removed"))],
        AccessChange::Bring { .. } => vec![Some(requested("users imported"))],
    };
    events.into_iter().flatten().collect()
}
