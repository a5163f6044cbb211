//! Asks Cargo about the crates of the workspace.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

/// The output of `cargo metadata`.
#[derive(Deserialize)]
pub(crate) struct Workspace {
    pub(crate) workspace_root: PathBuf,
    pub(crate) packages: Vec<Package>,
}

#[derive(Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    manifest_path: PathBuf,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    src_path: PathBuf,
}

impl Workspace {
    pub(crate) fn load() -> Self {
        let metadata = cargo(&["metadata", "--no-deps", "--format-version=1"]);
        serde_json::from_str(&metadata).expect("valid metadata")
    }

    pub(crate) fn is_under(&self, package: &Package, folder: &str) -> bool {
        package.manifest_path.starts_with(self.workspace_root.join(folder))
    }
}

impl Package {
    /// Returns the root files of the library and the binaries.
    pub(crate) fn crate_roots(&self) -> impl Iterator<Item = &Path> {
        let source_dir = self.manifest_path.with_file_name("src");
        let roots = self.targets.iter().map(|target| target.src_path.as_path());
        roots.filter(move |root| root.starts_with(&source_dir))
    }
}

pub(crate) fn cargo(args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO"));
    command.args(args).arg("--locked").current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = command.output().expect("cargo starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
