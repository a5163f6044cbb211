//! The quotas of databases.

use stela_meta_state::command::Command;
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::quota::Quota;

use super::{World, set};

pub(super) fn set_quota(db: &str, max_bytes: Option<u64>, rate: Option<u64>) -> Command {
    Command::SetQuota { db: db.into(), max_bytes, write_bytes_per_second: rate }
}

#[test]
fn limits_change_independently_and_end_with_their_database() {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(3) });
    w.refused(set_quota("db", Some(1), None), Code::LevelTooLow);
    w.done(Command::SetLevel { level: Level(4) });
    w.refused(set_quota("unknown", Some(1), None), Code::DatabaseNotFound);
    w.refused(set("quota/db", "true"), Code::InvalidParameter);

    w.done(set_quota("db", Some(100), None));
    w.done(set_quota("db", None, Some(7)));
    w.done(set_quota("", None, Some(9)));
    let quota = |max_bytes, write_bytes_per_second| Quota { max_bytes, write_bytes_per_second };
    assert_eq!(w.state.quotas().collect::<Vec<_>>(), [("", quota(0, 9)), ("db", quota(100, 7))]);

    w.done(set_quota("", None, Some(0)));
    w.done(Command::DropDatabase { name: "db".into() });
    assert_eq!(w.state.quotas().count(), 0);
}
