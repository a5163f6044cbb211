//! Guards against nameservers of earlier releases, which reject unknown methods and silently ignore unknown fields.

use std::time::{Duration, Instant};

use stela_types::code::{Code, Refusal};
use stela_types::level::Level;

use super::Admin;
use super::attempts::backoff;
use super::requests::Sending;

/// The remedy in every [`Code::LevelTooLow`] error of this module.
const REMEDY: &str = "upgrade all servers; 'stela cluster level' shows what blocks the upgrade";
/// The error with which a released nameserver that requires authentication rejects an unknown method.
const UNKNOWN_METHOD_DENIAL: &str = "there is nothing of that name for users";
/// The format level that introduced the zone options of tables.
const ZONE_LEVEL: Level = Level(4);
/// How long to wait for a higher level. A new cluster raises its level moments after it has started.
const LEVEL_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Admin {
    /// Fails if table options of level `needed` could reach a nameserver that ignores them. Once their level is active,
    /// every nameserver knows them.
    pub(super) fn require_option_level<'a>(
        &'a self,
        db: &'a str,
        name: &'a str,
        needed: Level,
    ) -> Sending<'a, Result<(), Refusal>> {
        Box::pin(async move {
            if needed < ZONE_LEVEL {
                return Ok(());
            }
            let deadline = Instant::now() + LEVEL_WAIT_TIMEOUT;
            let mut tries = 0;
            // This request reports the level even if the table does not exist, and needs only a role in its database.
            while Level(self.show_table(db, name, false).await?.level) < needed {
                if Instant::now() >= deadline {
                    let text = format!(
                        "min_insync_zones and leader_zone need format level {needed}: {REMEDY}"
                    );
                    return Err(Refusal::new(Code::LevelTooLow, text));
                }
                self.0.driver.sleep(backoff(tries)).await;
                tries += 1;
            }
            Ok(())
        })
    }
}

/// Returns [`Code::LevelTooLow`] if `status` shows that the nameserver predates the method `call`. Older methods keep
/// the errors with which they were released.
pub(super) fn unsupported_method_error(call: &str, status: &tonic::Status) -> Option<Refusal> {
    let feature = match call {
        "show_placement" => "placement reports",
        "plan_job" => "dry runs",
        "set_quota" | "show_quotas" => "quotas",
        _ => return None,
    };
    let is_unknown = match status.code() {
        tonic::Code::Unimplemented => true,
        tonic::Code::PermissionDenied => status.message() == UNKNOWN_METHOD_DENIAL,
        _ => false,
    };
    let text = format!("the nameserver runs an older release without {feature}: {REMEDY}");
    is_unknown.then(|| Refusal::new(Code::LevelTooLow, text))
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_a_denial_of_an_unknown_method_shows_an_old_nameserver() {
        let code = |text| {
            unsupported_method_error("set_quota", &Status::permission_denied(text)).map(|e| e.code)
        };
        assert_eq!(code(UNKNOWN_METHOD_DENIAL), Some(Code::LevelTooLow));
        assert_eq!(code("user ann is not an operator"), None);
        assert_eq!(unsupported_method_error("show_level", &Status::unimplemented("")), None);
    }
}
