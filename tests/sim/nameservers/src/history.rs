//! Checks that the metadata is linearizable, as the clients see it.
//!
//! The clients create databases with distinct names and list them, so the metadata is a set that only grows. A database
//! is *visible* once its creation is acknowledged or a listing has returned it. The history is linearizable if:
//! * a listing has every database that was visible when it started;
//! * a listing that has a database also has those that were visible when the creation of that one started;
//! * a listing has no database whose creation has not started;
//! * of any two listings, one includes the other.

use std::collections::{BTreeMap, BTreeSet};

/// The numbers of some databases.
pub type Databases = BTreeSet<usize>;

#[derive(Default)]
pub struct History {
    /// The visible databases, in the order in which they became visible.
    visible: Vec<usize>,
    /// For each database, how many were visible when its creation started.
    predecessors: Vec<usize>,
    /// The distinct results of the listings, by their size.
    listings: BTreeMap<usize, Databases>,
    pub acknowledged_writes: u64,
    pub reads: u64,
}

/// The start of a listing.
#[derive(Clone, Copy)]
pub struct ReadStart {
    visible: usize,
}

impl History {
    /// Returns the number of the database to create.
    pub fn start_write(&mut self) -> usize {
        self.predecessors.push(self.visible.len());
        self.predecessors.len() - 1
    }

    pub fn finish_write(&mut self, database: usize) {
        self.acknowledged_writes += 1;
        if !self.visible.contains(&database) {
            self.visible.push(database);
        }
    }

    pub fn start_read(&self) -> ReadStart {
        ReadStart { visible: self.visible.len() }
    }

    /// Checks the result of a listing.
    pub fn finish_read(&mut self, start: ReadStart, listed: Databases) -> Result<(), String> {
        self.reads += 1;

        let mut required = start.visible;
        for database in &listed {
            let predecessors = self.predecessors.get(*database);
            let predecessors =
                predecessors.ok_or_else(|| format!("nobody has created database {database}"))?;
            required = required.max(*predecessors);
        }
        if let Some(missing) = self.visible[..required].iter().find(|old| !listed.contains(old)) {
            return Err(format!("a listing lacks database {missing}, which was visible before"));
        }

        let smaller = self.listings.range(..=listed.len()).next_back();
        let larger = self.listings.range(listed.len()..).next();
        let is_ordered = smaller.is_none_or(|(_, other)| other.is_subset(&listed))
            && larger.is_none_or(|(_, other)| listed.is_subset(other));
        if !is_ordered {
            return Err("two listings disagree about the order of the databases".into());
        }

        let known: Databases = self.visible.iter().copied().collect();
        self.visible.extend(listed.difference(&known));
        self.listings.insert(listed.len(), listed);
        Ok(())
    }
}
