//! The dependencies between the top-level modules of a crate, and the search for cycles.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

#[derive(Default)]
pub struct ModuleGraph {
    /// The modules that each module uses, with the first file that does so.
    edges: BTreeMap<String, BTreeMap<String, PathBuf>>,
}

impl ModuleGraph {
    /// Records that `file` in the module `from` uses the module `to`. A module may use itself.
    pub fn add_edge(&mut self, from: &str, to: &str, file: &Path) {
        if from != to {
            let targets = self.edges.entry(from.to_owned()).or_default();
            targets.entry(to.to_owned()).or_insert_with(|| file.to_owned());
        }
    }

    /// Describes enough cycles to name every module that is part of one, with a line per edge.
    pub fn describe_cycles(&self) -> Vec<String> {
        let mut reported: BTreeSet<&str> = BTreeSet::new();
        let mut descriptions = Vec::new();
        for module in self.edges.keys() {
            if !reported.contains(module.as_str())
                && let Some(cycle) = self.shortest_cycle(module)
            {
                let edges = cycle.windows(2).map(|edge| self.describe_edge(edge[0], edge[1]));
                descriptions.push(edges.collect::<Vec<_>>().join("\n"));
                reported.extend(cycle);
            }
        }
        descriptions
    }

    fn describe_edge(&self, from: &str, to: &str) -> String {
        format!("{from} -> {to} in {}", self.edges[from][to].display())
    }

    /// Searches breadth-first for a path that begins and ends at `start`.
    fn shortest_cycle<'a>(&'a self, start: &'a str) -> Option<Vec<&'a str>> {
        let mut visited = BTreeSet::new();
        let mut paths = VecDeque::from([vec![start]]);
        while let Some(path) = paths.pop_front() {
            for target in self.edges.get(*path.last()?).into_iter().flat_map(BTreeMap::keys) {
                let mut extended = path.clone();
                extended.push(target.as_str());
                if target == start {
                    return Some(extended);
                }
                if visited.insert(target) {
                    paths.push_back(extended);
                }
            }
        }
        None
    }
}
