//! Samples of what level 2 added: the access policy, the backup settings and the backup operation.

use std::collections::BTreeMap;

use stela_meta_state::apply::ACCESS;
use stela_meta_state::command::AccessChange;
use stela_meta_state::object::{Key, Object};
use stela_meta_state::op::{Op, OpKind};
use stela_meta_state::state::{BACKUP_LAST, BACKUP_SCHEDULE, Setting};
use stela_types::access::{ALL, Access, Role, Token, User};
use stela_types::ids::{OpId, PartitionKey, TabletId};

use super::objects;

const NOW: u64 = 1_700_000_000_000;

fn token(until: u64) -> Token {
    Token { hash: "9f86d081884c7d65".into(), made: NOW, until }
}

fn user() -> User {
    User {
        password: "$argon2id$v=19$m=19456,t=2,p=1$c2FsdA$aGFzaA".into(),
        roles: BTreeMap::from([(ALL.into(), Role::Admin), ("db1".into(), Role::Reader)]),
        tokens: BTreeMap::from([("app".into(), token(0)), ("job".into(), token(NOW + 1))]),
    }
}

pub(super) fn access() -> Access {
    let users = BTreeMap::from([("ann".into(), user()), ("bob".into(), User::default())]);
    Access { on: true, tls: true, users, ..Access::default() }
}

pub(super) fn access_changes() -> Vec<(&'static str, AccessChange)> {
    let name = || "ann".to_owned();
    vec![
        ("", AccessChange::Switch { on: Some(true), tls: Some(false) }),
        ("none", AccessChange::Switch { on: None, tls: None }),
        ("", AccessChange::Create { name: name(), user: user() }),
        ("plain", AccessChange::Create { name: "bob".into(), user: User::default() }),
        (
            "",
            AccessChange::Change {
                name: name(),
                password: Some(String::new()),
                roles: BTreeMap::from([("db1".into(), Some(Role::Operator)), ("db2".into(), None)]),
                tokens: BTreeMap::from([("app".into(), Some(token(0))), ("job".into(), None)]),
            },
        ),
        (
            "none",
            AccessChange::Change {
                name: name(),
                password: None,
                roles: BTreeMap::new(),
                tokens: BTreeMap::new(),
            },
        ),
        ("", AccessChange::Remove { name: name() }),
    ]
}

pub(super) fn objects() -> Vec<(&'static str, Key, Object)> {
    let setting = |key: &str, value: String| {
        let setting = Setting { value, by: String::new(), at: NOW };
        (Key::Config(key.into()), Object::Config(setting))
    };
    let backup = Op {
        kind: OpKind::Backup,
        key: PartitionKey::default(),
        tablet: TabletId::default(),
        name: "/backups".into(),
        ..objects::op(false)
    };
    let settings = [
        ("access", setting(ACCESS, serde_json::to_string(&access()).unwrap())),
        ("schedule", setting(BACKUP_SCHEDULE, r#"{"to":"/backups","every_s":3600}"#.into())),
        ("last", setting(BACKUP_LAST, NOW.to_string())),
    ];
    let settings = settings.map(|(note, (key, object))| (note, key, object));
    [("backup", Key::Op(OpId(302)), Object::Op(backup))].into_iter().chain(settings).collect()
}
