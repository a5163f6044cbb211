//! Extracts the first Rust example from `docs/develop/rust.md`, so that a drill can run it.

#![allow(clippy::disallowed_methods)] // a build script does not touch server data

use std::path::Path;
use std::{env, fs};

fn main() {
    let page = "../docs/develop/rust.md";
    println!("cargo::rerun-if-changed={page}");
    let text = fs::read_to_string(page).unwrap_or_else(|e| panic!("{page}: {e}"));

    let fence = "```rust,no_run\n";
    let code = text.split_once(fence).and_then(|(_, rest)| rest.split_once("```"));
    let (code, _) = code.unwrap_or_else(|| panic!("{page} has no Rust example"));

    // The drill has its own runtime, and its cluster has a different address.
    let code = code
        .replace("#[tokio::main]\nasync fn main()", "pub(super) async fn main(nameservers: &str)");
    let patched = code.replace("\"127.0.0.1:6527\"", "nameservers");
    assert!(
        patched != code && patched.contains("fn main(nameservers"),
        "{page}: the example has changed; update the replacements in tests/build.rs"
    );

    let out = env::var("OUT_DIR").unwrap_or_default();
    let written = fs::write(Path::new(&out).join("manual_example.rs"), patched);
    written.unwrap_or_else(|e| panic!("{out}: {e}"));
}
