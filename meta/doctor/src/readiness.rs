//! The parts of a nameserver's `/readyz` on which the doctor relies.

/// The query string with which `/readyz` requires working links to all running voters.
pub const ALL_LINKS_QUERY: &str = "links=all";
/// The start of the reason why a follower with broken links is not ready. Their list follows.
pub const BROKEN_LINKS: &str =
    "the quorum cannot rely on it, because these links are down or too slow: ";
/// The reason why a nameserver that lacks committed entries is not ready.
pub const LAGS: &str = "it has not caught up with a quorum of the nameservers";
/// The reason why a nameserver that cannot store entries is not ready.
pub const DISK_HANGS: &str = "its disk does not complete writes";
