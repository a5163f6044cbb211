//! Classifies and describes gRPC and transport errors.

use stela_types::code::{Code, Refusal};

/// The remedy in a [`Code::LevelTooLow`] error that an older nameserver causes.
pub(super) const UPGRADE_REMEDY: &str =
    "upgrade all servers; 'stela cluster level' shows what blocks the upgrade";

/// The error with which a released nameserver that requires authentication rejects an unknown method.
const UNKNOWN_METHOD_DENIAL: &str = "there is nothing of that name for users";

/// Returns whether a status is an authentication or authorization failure.
pub(super) fn is_denial(status: &tonic::Status) -> bool {
    matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied)
}

/// Returns whether a request has failed because connecting or a keep-alive timed out.
pub(super) fn is_timeout(status: &tonic::Status) -> bool {
    let mut causes =
        std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
    causes.any(|cause| {
        let kind = cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
        kind == Some(std::io::ErrorKind::TimedOut)
            || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_timeout)
    })
}

/// Returns the message of an error's root cause, which is usually the most informative.
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// Returns a short message for a gRPC error.
pub(super) fn status_message(status: &tonic::Status) -> String {
    if std::error::Error::source(status).is_some() {
        return root_cause(status);
    }
    if status.message().is_empty() {
        status.code().to_string()
    } else {
        status.message().to_owned()
    }
}

/// Returns [`Code::LevelTooLow`] if `status` shows that the nameserver predates the method `call`. Older methods keep
/// the errors with which they were released.
pub(super) fn unsupported_method_error(call: &str, status: &tonic::Status) -> Option<Refusal> {
    let feature = match call {
        "show_placement" => "placement reports",
        "set_table_defaults" => "defaults for tables",
        "plan_job" => "dry runs",
        "check_stop" => "checks before a stop",
        "split_table" => "partition splits",
        "show_timeline" => "a timeline",
        "set_quota" | "show_quotas" => "quotas",
        "show_replication" | "change_replication" => "replication between clusters",
        _ => return None,
    };

    let is_unknown = match status.code() {
        tonic::Code::Unimplemented => true,
        tonic::Code::PermissionDenied => status.message() == UNKNOWN_METHOD_DENIAL,
        _ => false,
    };
    let text = format!("the nameserver runs an older release without {feature}: {UPGRADE_REMEDY}");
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
        let error = unsupported_method_error("show_replication", &Status::unimplemented(""));
        assert_eq!(error.map(|error| error.code), Some(Code::LevelTooLow));
        assert_eq!(unsupported_method_error("show_level", &Status::unimplemented("")), None);
    }
}
