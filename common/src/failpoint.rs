//! Failpoints: named points in the code at which a test can terminate the process. Production code installs no handler,
//! so a failpoint costs a single load.

use std::sync::OnceLock;

type Handler = Box<dyn Fn(&str) + Send + Sync>;

static HANDLER: OnceLock<Handler> = OnceLock::new();

/// Installs a handler that is called with the name of every failpoint reached from now on. Only the first call has an
/// effect.
pub fn install(handler: impl Fn(&str) + Send + Sync + 'static) {
    let _ = HANDLER.set(Box::new(handler));
}

/// Marks a failpoint. The name is computed only if a handler is installed.
pub fn pass(name: impl FnOnce() -> Option<String>) {
    if let Some(handler) = HANDLER.get()
        && let Some(name) = name()
    {
        handler(&name);
    }
}
