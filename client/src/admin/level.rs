//! Guards against nameservers of earlier releases, which silently ignore unknown fields.

use std::time::{Duration, Instant};

use stela_proto::nameserver::ShowLevelReply;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::options::{REPLICA_COUNT_LEVEL, TableOption};

use crate::Admin;
use crate::backoff::backoff;
use crate::sending::Sending;
use crate::status::UPGRADE_REMEDY;

/// The format level that introduced the zone options of tables.
const ZONE_LEVEL: Level = Level(4);
/// How long to wait for a level that nothing blocks. The leader raises it after 5 s without an objection.
const LEVEL_WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for servers that have not reported their level, as in a cluster that has just started.
const REPORT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Admin {
    /// Fails if table options of level `needed` could reach a nameserver that ignores them. Once their level is active,
    /// every nameserver knows them.
    pub(crate) fn require_option_level<'a>(
        &'a self,
        db: &'a str,
        name: &'a str,
        needed: Level,
    ) -> Sending<'a, Result<(), Refusal>> {
        Box::pin(async move {
            if needed < ZONE_LEVEL {
                return Ok(());
            }

            let started = Instant::now();
            let mut tries = 0;
            // This request reports the level even if the table does not exist, and needs only a role in its database.
            while Level(self.show_table(db, name, false).await?.level) < needed {
                let replies: Vec<_> =
                    self.show_level().await.into_iter().map(|(_, reply)| reply).collect();
                let (timeout, reason) = level_wait(&replies, needed);
                if started.elapsed() >= timeout.min(self.0.timeout) {
                    let text =
                        format!("{}, but {reason}: {UPGRADE_REMEDY}", describe_requirement(needed));
                    return Err(Refusal::new(Code::LevelTooLow, text));
                }

                self.0.driver.sleep(backoff(tries)).await;
                tries += 1;
            }
            Ok(())
        })
    }
}

/// Names the table options that need `level`, for an error message.
fn describe_requirement(level: Level) -> String {
    if level == REPLICA_COUNT_LEVEL {
        return format!("replicas and min_insync=majority need format level {level}");
    }

    let options = TableOption::ALL.iter().filter(|option| option.level == level);
    let names: Vec<_> = options.map(|option| option.name).collect();
    let verb = if names.len() == 1 { "needs" } else { "need" };
    format!("{} {verb} format level {level}", names.join(" and "))
}

/// Returns how long it is worth waiting for the level `needed`, and the reason to report after that.
fn level_wait(replies: &[Result<ShowLevelReply, Refusal>], needed: Level) -> (Duration, &str) {
    const NOT_RAISED: &str = "the cluster has not raised its level";
    let Some(reply) = replies.iter().flatten().next() else {
        // A user with a role in only one database may not ask what blocks the level.
        let is_denied =
            replies.iter().any(|reply| reply.as_ref().is_err_and(|e| e.code == Code::NotAllowed));
        return (if is_denied { LEVEL_WAIT_TIMEOUT } else { REPORT_WAIT_TIMEOUT }, NOT_RAISED);
    };

    // A level of 0 has not been reported yet, so it does not count as old.
    let is_old = |level: u32| (1..needed.0).contains(&level);
    let has_blocking_server =
        reply.rows.iter().any(|row| row.needed && (row.holds || is_old(row.known)));
    let is_blocked = is_old(reply.next) || has_blocking_server;

    // Waiting is useless if a server is old or pins the level. Any other obstacle may be just a late report.
    match (is_blocked, reply.waits.as_str()) {
        (true, "") => (Duration::ZERO, "a server runs an older release"),
        (true, blockers) => (Duration::ZERO, blockers),
        (false, "") => (LEVEL_WAIT_TIMEOUT, NOT_RAISED),
        (false, blockers) => (REPORT_WAIT_TIMEOUT, blockers),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_level_that_nothing_blocks_is_awaited() {
        let timeout = |next, known, holds, waits: &str| {
            let row = stela_proto::nameserver::LevelRow {
                known,
                holds,
                needed: true,
                ..Default::default()
            };
            let reply =
                ShowLevelReply { next, rows: vec![row], waits: waits.into(), ..Default::default() };
            level_wait(&[Ok(reply)], ZONE_LEVEL).0
        };
        assert_eq!(timeout(4, 4, false, ""), LEVEL_WAIT_TIMEOUT);
        assert_eq!(timeout(4, 0, false, "it does not answer"), REPORT_WAIT_TIMEOUT);
        assert_eq!(timeout(4, 4, true, "it holds it back"), Duration::ZERO);
        assert_eq!(timeout(4, 3, false, ""), Duration::ZERO);
        assert_eq!(timeout(3, 4, false, ""), Duration::ZERO);
    }

    #[test]
    fn the_error_names_the_options_of_the_missing_level() {
        assert_eq!(
            describe_requirement(ZONE_LEVEL),
            "min_insync_zones and leader_zone need format level 4"
        );
    }
}
