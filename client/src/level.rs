//! Guards against nameservers of earlier releases, which reject unknown methods and silently ignore unknown fields.

use stela_types::code::{Code, Refusal};

/// The remedy in every [`Code::LevelTooLow`] error of this module.
const REMEDY: &str = "upgrade all servers; 'stela cluster level' shows what blocks the upgrade";
/// The error with which a released nameserver that requires authentication rejects an unknown method.
const UNKNOWN_METHOD_DENIAL: &str = "there is nothing of that name for users";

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
