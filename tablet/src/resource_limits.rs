//! Limits of memory and disk.
//!
//! `max_memory_mb` limits the indexes, by default to half of the memory that the process may use. Values are pages of
//! mapped files, which the kernel reclaims when it needs memory.
//!
//! **Invariants**
//! * While the indexes are above the limit, puts are refused ([`Code::MemoryFull`]). Reads, deletions and the removal of
//!   expired rows go on, so the tablet recovers by itself.
//! * While less disk space than `disk_reserve_mb` is free, puts are refused, too ([`Code::DiskFull`]). The rest is for
//!   snapshots, which shorten the log, and for what must not fail.
//! * While the files are larger than the memory that is left for them, a read may wait for the disk. Such reads run on
//!   threads of their own, so that no other request waits behind them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::fs;
use stela_types::code::{Code, Refusal};

use crate::node::Node;

/// The interval of the checks.
const LOOK: Duration = Duration::from_millis(500);

/// Bytes that the indexes may take if `max_memory_mb` is not given: half of what the process may use. The other half is
/// for a snapshot in the making, which needs the index of its partition a second time, and for the page cache.
#[must_use]
pub fn default_max_memory() -> u64 {
    available() / 2
}

/// Bytes that this process may use: the memory of the machine, or the smallest limit of its control groups.
fn available() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|info| total(&info));
    let own = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = limit_files(&own).into_iter().filter_map(|path| limit(&read(&path)?));
    limits.chain(total).min().unwrap_or(u64::MAX)
}

/// `MemTotal` of `/proc/meminfo`, in bytes.
fn total(info: &str) -> Option<u64> {
    let line = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// The files that may limit the memory of a process with this `/proc/self/cgroup`: those of its groups and of all groups
/// above. In a container, some do not exist, and the top one has the limit of the container.
fn limit_files(own: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in own.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (tops, file): (&[&str], _) = match controllers {
            // Version 2, alone or beside version 1.
            "" => (&["/sys/fs/cgroup", "/sys/fs/cgroup/unified"], "memory.max"),
            _ if controllers.split(',').any(|one| one == "memory") => {
                (&["/sys/fs/cgroup/memory"], "memory.limit_in_bytes")
            }
            _ => continue,
        };
        for top in tops {
            let groups = Path::new(group.trim_start_matches('/')).ancestors();
            files.extend(groups.map(|group| Path::new(top).join(group).join(file)));
        }
    }
    files
}

/// The limit in such a file. `None`: there is none.
fn limit(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Checks the limits until the node stops.
pub async fn watch(node: Arc<Node>) {
    let most = most(&node);
    tracing::info!(bytes = most, "max_memory_mb: the memory that the indexes may take");
    let available = available();
    loop {
        let (indexes, files) = used(&node);
        let free = fs::free_bytes(node.files.log_dir()).map_or(u64::MAX, |space| space.available);
        let (short, reserve) = (free < node.config.disk_reserve, node.config.disk_reserve);
        if node.short.swap(short, Ordering::Relaxed) != short {
            tracing::warn!(
                free,
                reserve,
                short,
                "disk_reserve_mb: puts are refused, or taken again"
            );
        }
        let full = indexes > most;
        if node.full.swap(full, Ordering::Relaxed) != full {
            tracing::warn!(indexes, most, full, "max_memory_mb: puts are refused, or taken again");
        }
        let tight = is_tight(&node, indexes, free);
        node.tight.store(tight, Ordering::Relaxed);
        node.cold.store(indexes + files > available / 2, Ordering::Relaxed);
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

/// The most memory that the indexes may take.
fn most(node: &Node) -> u64 {
    match node.config.max_memory {
        0 => u64::MAX,
        most => most,
    }
}

/// The bytes of all indexes, and of the files behind them.
fn used(node: &Node) -> (u64, u64) {
    let (mut indexes, mut files) = (0, 0);
    for shard in node.shards() {
        for p in shard.partitions.values() {
            indexes += p.store.memory();
            files += p.store.disk();
        }
    }
    (indexes, files)
}

/// Whether a tablet with that much memory in use and disk space free lacks one of them soon.
fn is_tight(node: &Node, indexes: u64, free: u64) -> bool {
    let (reserve, most) = (node.config.disk_reserve, most(node));
    free < reserve.saturating_add(reserve / 4) || indexes > most - most / 10
}

/// Refuses what would leave too little memory or disk space to others.
///
/// # Errors
/// There is no room for so many bytes.
pub fn room(node: &Node, memory: u64, disk: u64) -> Result<(), Refusal> {
    let free = fs::free_bytes(node.files.log_dir()).unwrap_or_default().available;
    let fits = memory < available() / 2 && disk < free;
    if fits && !is_tight(node, used(node).0.saturating_add(memory), free - disk) {
        return Ok(());
    }
    let at = &node.config.endpoint;
    let text = format!("tablet {at} has no room for {memory} bytes in memory and {disk} on disk");
    Err(Refusal::new(Code::DiskFull, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read() {
        assert_eq!(total("MemFree: 1 kB\nMemTotal:       24 kB\n"), Some(24 << 10));
        assert_eq!(total("MemTotal: much"), None);
        assert!(available() > 1 << 20);
    }

    #[test]
    fn every_group_above_may_have_a_limit() {
        let files = |own| {
            let files = limit_files(own).into_iter().map(|path| path.display().to_string());
            files.collect::<Vec<_>>()
        };
        let version_1 = "9:cpu,cpuacct:/a\n4:memory:/docker/x:y\n1:name=systemd:/\n";
        let expected = ["docker/x:y/", "docker/", ""]
            .map(|group| format!("/sys/fs/cgroup/memory/{group}memory.limit_in_bytes"));
        assert_eq!(files(version_1), expected);
        let expected = ["/b/c", "/b", "", "/unified/b/c", "/unified/b", "/unified"]
            .map(|group| format!("/sys/fs/cgroup{group}/memory.max"));
        assert_eq!(files("0::/b/c\n"), expected);
        assert_eq!(files("5:hugetlb,memory:/\n").len(), 1);
        assert!(files("nonsense\n\n").is_empty());
        assert_eq!((limit("4096\n"), limit("max\n"), limit("")), (Some(4096), None, None));
    }
}
