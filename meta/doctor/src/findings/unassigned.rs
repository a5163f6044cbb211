//! Finds copies that the metadata no longer lists, and that have entries which the leader lacks.

use super::{Facts, Findings, Level, summarize};
use crate::names::table_name;

/// Reports the partitions that are served without the entries of such a copy.
pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let mut partitions = Vec::new();
    for row in &facts.tables {
        let Some(table) = &row.table else { continue };
        for partition in
            row.partitions.iter().filter(|partition| !partition.longer_copies.is_empty())
        {
            let copies = partition.longer_copies.iter();
            let copies: Vec<String> = copies
                .map(|copy| format!("{} has {} entries", copy.endpoint, copy.offset))
                .collect();
            let name = table_name(&table.db, &table.name);
            partitions.push(format!("{name} {} ({})", partition.pid, copies.join("; ")));
        }
    }
    if partitions.is_empty() {
        return;
    }

    findings.add(
        "longer-copy",
        Level::Bad,
        summarize(&partitions, "partition has", "partitions have", "a longer copy than the leader's"),
        "A tablet has kept a replica that was moved or removed, with entries that the leader lacks. Reads miss their rows.",
        "add the replica again with addreplica TABLE PARTITION ENDPOINT, which saves these entries; then restore them with stela lost list and stela lost insert",
    );
}
