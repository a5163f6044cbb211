//! The user for whom a server handles a request, so that the timeline can name who has given a command.
//!
//! Invariant: the name authorizes nothing, and a server accepts it only from another server.

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

tokio::task_local! {
    static USER: Option<String>;
}

/// Runs `work` on behalf of a user.
pub fn scope<F: Future>(user: Option<String>, work: F) -> impl Future<Output = F::Output> {
    USER.scope(user, work)
}

/// Returns the user on whose behalf the current task runs.
#[must_use]
pub fn current() -> Option<String> {
    USER.try_with(Clone::clone).ok().flatten()
}

/// Passes the current user on to the server that receives a request with this metadata.
pub fn pass_on(metadata: &mut MetadataMap) {
    if let Some(value) = current().and_then(|user| AsciiMetadataValue::try_from(user).ok()) {
        metadata.insert(stela_proto::ACTING_USER_HEADER, value);
    }
}
