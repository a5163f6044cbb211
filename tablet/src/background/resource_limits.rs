//! Enforces the memory and disk limits.
//!
//! `max_memory_mb` limits the indexes, by default to half of the memory that the process may use. Values are pages of
//! mapped files, which the kernel reclaims when it needs memory.
//!
//! **Invariants**
//! * While the indexes exceed the limit, the puts of the largest tables are rejected ([`Code::MemoryFull`]), and
//!   the others may grow by a tenth of the limit in total. Reads, deletions and expiry continue, so the tablet can
//!   recover automatically.
//! * While less than `disk_reserve_mb` is free, puts are rejected too ([`Code::DiskFull`]). The reserve is for
//!   snapshots, which shorten the log, and for writes that must not fail.
//! * While the data files exceed the memory left for the page cache, a read may block on the disk. Such reads run on
//!   separate threads, so that they delay no other request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::fs;
use stela_proto::common::Resources;
use stela_types::code::{Code, Refusal};
use stela_types::ids::TableId;

use crate::admission::MemoryPolicy;
use crate::node::Node;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the default index memory limit in bytes: half of what the process may use. The other half is for the page
/// cache and for a running snapshot, which needs a second copy of its partition's index.
#[must_use]
pub fn default_max_memory() -> u64 {
    available_memory() / 2
}

/// Returns the bytes that this process may use: the machine's memory, or its smallest cgroup limit.
fn available_memory() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|info| parse_mem_total(&info));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = limit_files(&cgroups).into_iter().filter_map(|path| parse_limit(&read(&path)?));
    limits.chain(total).min().unwrap_or(u64::MAX)
}

/// Parses `MemTotal` from `/proc/meminfo`, in bytes.
fn parse_mem_total(info: &str) -> Option<u64> {
    let line = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the files that may hold a memory limit, given the content of `/proc/self/cgroup`: those of the process's
/// cgroups and all their ancestors. In a container, some do not exist, and the root has the container's limit.
fn limit_files(cgroups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        // A line has the form `hierarchy:controllers:path`, such as `0::/system.slice`.
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else { continue };
        let Some(group) = fields.next() else { continue };

        let (roots, file): (&[&str], _) = match controllers {
            // This is cgroup v2, mounted alone or alongside v1.
            "" => (&["/sys/fs/cgroup", "/sys/fs/cgroup/unified"], "memory.max"),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                (&["/sys/fs/cgroup/memory"], "memory.limit_in_bytes")
            }
            _ => continue,
        };

        for root in roots {
            let groups = Path::new(group.trim_start_matches('/')).ancestors();
            files.extend(groups.map(|group| Path::new(root).join(group).join(file)));
        }
    }
    files
}

/// Parses a cgroup limit file. Returns `None` if there is no limit.
fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Checks the limits periodically, and publishes the results in the [`Node`].
pub(crate) struct ResourceMonitor {
    node: Arc<Node>,
    /// The bytes of memory that this process may use.
    available: u64,
    memory: MemoryPolicy,
}

impl ResourceMonitor {
    /// Creates the monitor and makes the first check, so that even the first heartbeat has its results.
    pub(crate) fn start(node: Arc<Node>) -> Self {
        let limit = index_memory_limit(&node);
        tracing::info!(bytes = limit, "index memory limit set (--max_memory_mb)");
        let mut monitor =
            Self { node, available: available_memory(), memory: MemoryPolicy::default() };
        monitor.check();
        monitor
    }

    /// Repeats the check until the node stops.
    pub(crate) async fn run(mut self) {
        loop {
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => self.check(),
            }
        }
    }

    fn check(&mut self) {
        let node = &*self.node;
        let Usage { indexes, files, by_table, is_loading } = Usage::measure(node);
        let rejected = self.memory.update(&by_table, index_memory_limit(node), is_loading);
        *node.resources.out_of_memory.write() = rejected;

        let disk_space = fs::free_bytes(node.files.log_dir()).ok();
        let free = disk_space.map_or(u64::MAX, |space| space.available);
        enforce_disk_reserve(node, free);
        enforce_memory_limit(node, indexes);

        let resources = &node.resources;
        resources.near_resource_limit.store(is_near_limit(node, indexes, free), Ordering::Relaxed);
        resources.exceeds_page_cache.store(indexes + files > self.available / 2, Ordering::Relaxed);

        // Heartbeats report these measurements to the nameserver.
        *resources.usage.lock() = disk_space.map(|space| Resources {
            memory_limit: match node.config.max_memory {
                0 => self.available,
                limit => limit,
            },
            memory_used: indexes,
            disk_free: space.available,
            disk_total: space.total,
            disk_reserve: node.config.disk_reserve,
        });
    }
}

fn enforce_disk_reserve(node: &Node, free: u64) {
    let reserve = node.config.disk_reserve;

    // Flushes and merges need the reserve in order to free space. The log can do without a prepared segment.
    if free < reserve / 2 && node.log.release_spare() {
        tracing::info!(free, reserve, "deleted a spare segment of the log to free disk space");
    }

    let is_low = free < reserve;
    let was_low = node.resources.disk_low.swap(is_low, Ordering::Relaxed);
    match (was_low, is_low) {
        (false, true) => tracing::warn!(
            free,
            reserve,
            "free disk space is below --disk_reserve_mb; rejecting writes"
        ),
        (true, false) => {
            tracing::info!(free, reserve, "free disk space is above the reserve; accepting writes")
        }
        _ => {}
    }
}

fn enforce_memory_limit(node: &Node, indexes: u64) {
    let limit = index_memory_limit(node);
    let is_full = indexes > limit;
    let was_full = node.resources.memory_full.swap(is_full, Ordering::Relaxed);

    match (was_full, is_full) {
        (false, true) => {
            tracing::warn!(indexes, limit, "index memory exceeds --max_memory_mb; rejecting writes")
        }
        (true, false) => {
            tracing::info!(indexes, limit, "index memory is below the limit; accepting writes")
        }
        _ => {}
    }
}

/// Returns the index memory limit in bytes.
fn index_memory_limit(node: &Node) -> u64 {
    match node.config.max_memory {
        0 => u64::MAX,
        limit => limit,
    }
}

/// The space that the replicas take, in bytes.
#[derive(Default)]
struct Usage {
    indexes: u64,
    files: u64,
    /// The index memory of each table.
    by_table: BTreeMap<TableId, u64>,
    /// Whether any replica is still loading, and so is not counted yet.
    is_loading: bool,
}

impl Usage {
    fn measure(node: &Node) -> Self {
        let mut usage = Self::default();
        for shard in node.shards() {
            for (key, replica) in shard.partitions.iter() {
                let memory = replica.store.memory();
                usage.indexes += memory;
                usage.files += replica.store.disk();
                *usage.by_table.entry(key.tid).or_default() += memory;
                usage.is_loading |= replica.loading().is_some();
            }
        }
        usage
    }
}

/// Returns whether the given index memory or free disk space is close to its limit.
fn is_near_limit(node: &Node, indexes: u64, free: u64) -> bool {
    let reserve = node.config.disk_reserve;
    let limit = index_memory_limit(node);
    free < reserve.saturating_add(reserve / 4) || indexes > limit - limit / 10
}

/// Checks that the tablet can take `memory` and `disk` more bytes without getting close to its limits.
///
/// # Errors
/// Returns `DiskFull` if either resource is insufficient.
pub fn check_capacity(node: &Node, memory: u64, disk: u64) -> Result<(), Refusal> {
    let free = fs::free_bytes(node.files.log_dir()).unwrap_or_default().available;
    let fits = memory < available_memory() / 2 && disk < free;
    if fits
        && !is_near_limit(node, Usage::measure(node).indexes.saturating_add(memory), free - disk)
    {
        return Ok(());
    }

    let endpoint = &node.config.endpoint;
    let text = format!(
        "tablet {endpoint} has no capacity for {memory} bytes in memory and {disk} on disk"
    );
    Err(Refusal::new(Code::DiskFull, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read() {
        assert_eq!(parse_mem_total("MemFree: 1 kB\nMemTotal:       24 kB\n"), Some(24 << 10));
        assert_eq!(parse_mem_total("MemTotal: much"), None);
        assert!(available_memory() > 1 << 20);
    }

    #[test]
    fn limit_files_include_ancestor_cgroups() {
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
        assert_eq!(
            (parse_limit("4096\n"), parse_limit("max\n"), parse_limit("")),
            (Some(4096), None, None)
        );
    }
}
