//! Follows the `mod` declarations of a crate, and resolves its paths to top-level modules.
//!
//! Items that the crate root defines belong to no module. A glob import of the crate root uses every module.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::graph::ModuleGraph;
use super::syntax::{ITEM_KEYWORDS, SourcePath, is_test_only, item_length, parse_paths, peek};
use super::tokens::{Token, tokenize};

/// A function that returns the contents of a file, if the file exists.
type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Builds the graph of the crate whose root file is `root`.
pub fn module_graph(root: &Path, read: ReadFile<'_>) -> ModuleGraph {
    let module = Module { path: Vec::new(), file: root.to_owned(), dir: root.with_file_name("") };
    let mut scanner = Scanner::default();
    scanner.scan_file(&module, read);

    let mut graph = ModuleGraph::default();
    for reference in &scanner.references {
        for target in
            scanner.top_level.iter().filter(|name| scanner.leads_to(&reference.path, name))
        {
            graph.add_edge(&reference.from, target, &reference.file);
        }
    }
    graph
}

#[derive(Clone)]
struct Module {
    /// The path from the crate root.
    path: Vec<String>,
    file: PathBuf,
    /// The directory with the files of the submodules.
    dir: PathBuf,
}

impl Module {
    /// Converts a path that is written in this module to a path from the crate root.
    fn resolve(&self, segments: Vec<String>) -> Vec<String> {
        let mut path = self.path.clone();
        for segment in segments {
            match segment.as_str() {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                "self" => {}
                _ => path.push(segment),
            }
        }
        path
    }
}

/// A path from the crate root, which a file of the top-level module `from` uses.
struct Reference {
    from: String,
    file: PathBuf,
    path: Vec<String>,
}

#[derive(Default)]
struct Scanner {
    top_level: BTreeSet<String>,
    /// The names that the crate root imports, each with the first segment of its origin.
    reexports: BTreeMap<String, String>,
    /// The modules that the crate root imports with a glob.
    globs: Vec<Vec<String>>,
    /// The names that each module defines or imports.
    names: BTreeMap<Vec<String>, BTreeSet<String>>,
    references: Vec<Reference>,
    /// The file that a `#[path]` attribute names for the next module.
    declared_file: Option<PathBuf>,
}

impl Scanner {
    fn scan_file(&mut self, module: &Module, read: ReadFile<'_>) {
        let name = module.file.display();
        let source = read(&module.file).unwrap_or_else(|| panic!("cannot read {name}"));
        self.scan(&tokenize(&source), module, read);
    }

    fn scan(&mut self, mut tokens: &[Token], module: &Module, read: ReadFile<'_>) {
        while let Some(first) = tokens.first() {
            let length = match peek::<3>(tokens) {
                ["#", "!", "["] if is_test_only(&tokens[2].inner) => return,
                ["#", "[", _] if is_test_only(&tokens[1].inner) => item_length(tokens),
                ["#", "[", _] if peek::<2>(&tokens[1].inner) == ["path", "="] => {
                    let relative_path = tokens[1].inner[2].text.trim_matches('"');
                    self.declared_file = Some(module.file.with_file_name(relative_path));
                    2
                }
                ["mod", name, ";" | "{"] => {
                    self.scan_submodule(name, &tokens[2], module, read);
                    3
                }
                ["use", ..] => 1 + self.scan_paths(&tokens[1..], module, true),
                ["crate" | "super", ":", ":"] => self.scan_paths(tokens, module, false),
                [keyword, name, _] if ITEM_KEYWORDS.contains(&keyword) => {
                    self.names.entry(module.path.clone()).or_default().insert(name.to_owned());
                    1
                }
                _ => {
                    self.scan(&first.inner, module, read);
                    1
                }
            };
            tokens = &tokens[length..];
        }
    }

    fn scan_submodule(&mut self, name: &str, body: &Token, parent: &Module, read: ReadFile<'_>) {
        let mut module = parent.clone();
        module.path.push(name.to_owned());
        module.dir.push(name);
        self.top_level.insert(module.path[0].clone());
        if body.text == "{" {
            return self.scan(&body.inner, &module, read);
        }

        module.file = module.dir.join("mod.rs");
        if let Some(file) = self.declared_file.take() {
            module.dir = file.with_file_name("");
            module.file = file;
        } else if read(&module.file).is_none() {
            module.file = module.dir.with_extension("rs");
        }
        self.scan_file(&module, read);
    }

    /// Records the path or `use` tree at the start of `tokens`, and returns its length in tokens.
    fn scan_paths(&mut self, tokens: &[Token], module: &Module, is_import: bool) -> usize {
        let mut paths = Vec::new();
        let length = parse_paths(tokens, Vec::new(), &mut paths);

        for SourcePath { segments, binding } in paths {
            let path = module.resolve(segments);
            if is_import {
                self.record_import(module, &path, binding);
            }
            if let Some(from) = module.path.first() {
                self.references.push(Reference {
                    from: from.clone(),
                    file: module.file.clone(),
                    path,
                });
            }
        }
        length
    }

    fn record_import(&mut self, module: &Module, path: &[String], binding: String) {
        if !module.path.is_empty() {
            self.names.entry(module.path.clone()).or_default().insert(binding);
        } else if binding == "*" {
            self.globs.push(path[..path.len() - 1].to_vec());
        } else if let Some(origin) = path.first() {
            self.reexports.insert(binding, origin.clone());
        }
    }

    /// Returns whether a path from the crate root leads into the top-level module `target`.
    fn leads_to(&self, path: &[String], target: &str) -> bool {
        let Some(name) = path.first() else { return false };
        let is_module = self.top_level.contains(name);

        // A re-exported function may have the name of a module, but a path cannot continue after it.
        match self.reexports.get(name) {
            Some(origin) if !is_module || path.len() == 1 => origin == target,
            _ if is_module => name == target,
            _ => name == "*" || self.is_reexported_by_glob(name, target),
        }
    }

    fn is_reexported_by_glob(&self, name: &str, origin: &str) -> bool {
        let globs = self.globs.iter().filter(|glob| glob[0] == origin);
        globs.filter_map(|glob| self.names.get(glob)).any(|names| names.contains(name))
    }
}
