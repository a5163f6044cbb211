//! Puts the copies of a table's partitions together.
//!
//! * `table_meta.txt` is taken from the copy that is newest and with which most agree. What others say differently is
//!   listed.

use std::path::{Path, PathBuf};

use crate::meta::{Meta, near};
use crate::survey::{Table, copy, part};

/// The directory of a copy, the number of its partition, and what it says.
pub(crate) type Told = (PathBuf, u32, Option<Meta>);

/// Separates tables that have the same number, as they come from several clusters. A letter more or less is taken for
/// damage.
pub(crate) fn separate(mut copies: Vec<Told>) -> Vec<Vec<Told>> {
    copies.sort_by_key(|(.., meta)| meta.is_none());
    let mut tables: Vec<Vec<Told>> = Vec::new();
    for copy in copies {
        let alike =
            |one: &Meta, other: &Meta| near(&one.db, &other.db) && near(&one.name, &other.name);
        let table = tables.iter_mut().find(|table| match (&table[0].2, &copy.2) {
            (Some(one), Some(other)) => alike(one, other),
            _ => true,
        });
        match table {
            Some(table) => table.push(copy),
            None => tables.push(vec![copy]),
        }
    }
    tables
}

/// Puts the copies of a table together; `None`: no copy says what it is.
pub(crate) fn table(tid: u32, copies: &[Told]) -> Option<Table> {
    // What they say, and how many say it.
    let mut said: Vec<(&Path, &Meta, usize)> = Vec::new();
    for (path, _, meta) in copies {
        let Some(meta) = meta else { continue };
        let same = |m: &Meta| m.doubts == meta.doubts && difference(m, meta).is_none();
        match said.iter_mut().find(|(_, other, _)| same(other)) {
            Some((.., count)) => *count += 1,
            None => said.push((path, meta, 1)),
        }
    }
    // The newest one without signs of damage, and of those the one with which most agree.
    let &(path, meta, _) = said.iter().rev().max_by_key(|(_, meta, count)| {
        (meta.doubts.is_empty(), meta.unsupported.is_none(), meta.columns.len(), *count)
    })?;
    let mut differences = Vec::new();
    for (other, found, count) in &said {
        let mut file = other.join("table_meta.txt").display().to_string();
        if *count > 1 {
            file += &format!(" and {} others", count - 1);
        }
        differences.extend(found.doubts.iter().map(|doubt| format!("{file}: {doubt}")));
        if let Some(what) = difference(found, meta) {
            let than = path.join("table_meta.txt");
            differences.push(format!("{file}: {what} than in {}", than.display()));
        }
    }
    for (path, pid, meta) in copies {
        if meta.as_ref().is_some_and(|meta| (meta.tid, meta.pid) != (tid, *pid)) {
            let file = path.join("table_meta.txt");
            differences.push(format!(
                "{}: other numbers than in the name of its directory",
                file.display()
            ));
        }
    }
    let count = copies.iter().map(|(_, pid, _)| pid.saturating_add(1)).max().unwrap_or(0);
    if count > meta.partitions {
        differences.push(format!(
            "there is a partition {}, of {} partitions",
            count - 1,
            meta.partitions
        ));
    }
    let mut pids: Vec<u32> =
        (0..meta.partitions).chain(copies.iter().map(|(_, pid, _)| *pid)).collect();
    pids.sort_unstable();
    pids.dedup();
    let parts = pids.into_iter().map(|pid| {
        let dirs = copies.iter().filter(|(_, p, _)| *p == pid);
        part(pid, dirs.map(|(path, ..)| copy(path, pid)).collect())
    });
    Some(Table {
        db: meta.db.clone(),
        name: meta.name.clone(),
        tid,
        columns: meta.columns.clone(),
        first_columns: meta.first_columns,
        versions: meta.versions.clone(),
        indexes: meta.indexes.clone(),
        compressed: meta.compressed,
        partitions: meta.partitions,
        replicas: meta.replicas,
        unsupported: meta.doubts.first().or(meta.unsupported.as_ref()).cloned(),
        parts: parts.collect(),
        differences,
    })
}

/// What two copies do not agree in.
fn difference(one: &Meta, other: &Meta) -> Option<String> {
    let what = if (&one.db, &one.name) != (&other.db, &other.name) {
        format!("another name, `{}.{}`,", one.db, one.name)
    } else if let Some((column, _)) = one.columns.iter().zip(&other.columns).find(|(a, b)| a != b) {
        format!("another definition of column `{}`", column.name)
    } else if one.columns.len() != other.columns.len() || one.first_columns != other.first_columns {
        "another number of columns".into()
    } else if let Some((index, _)) = one.indexes.iter().zip(&other.indexes).find(|(a, b)| a != b) {
        format!("another definition of index `{}`", index.name)
    } else if one.indexes.len() != other.indexes.len() {
        "another number of indexes".into()
    } else if one.versions != other.versions {
        "other versions of the columns".into()
    } else if (one.partitions, one.replicas) != (other.partitions, other.replicas) {
        "another number of partitions or replicas".into()
    } else if one.compressed != other.compressed || one.unsupported != other.unsupported {
        "another way to store rows".into()
    } else {
        return None;
    };
    Some(what)
}
