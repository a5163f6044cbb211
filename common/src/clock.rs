//! The clocks of [`stela_types::clock`], and the identity of the current boot.

pub use stela_types::clock::*;

/// The kernel's id of the current boot, or an empty string if it is not available.
#[must_use]
pub fn boot_id() -> String {
    crate::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|s| s.trim().to_owned())
        .unwrap_or_default()
}
