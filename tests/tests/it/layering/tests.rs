//! Tests of the cycle detector on small crates.

use std::path::Path;

use super::scan::module_graph;

fn cycles(files: &[(&str, &str)]) -> Vec<String> {
    let read = |path: &Path| {
        let (_, source) = files.iter().find(|(name, _)| Path::new(name) == path)?;
        Some((*source).to_owned())
    };
    module_graph(Path::new("lib.rs"), &read).describe_cycles()
}

/// Returns whether `source`, as the module `a`, closes a cycle with a module `b` that uses `a`.
fn closes_cycle(source: &str) -> bool {
    let root = "mod a; mod b; mod c {} pub use b::{B, B as Alias, c, inner::*}; pub struct Root;";
    let other = "use crate::a::A; pub mod inner { pub struct Globbed; }";
    !cycles(&[("lib.rs", root), ("a.rs", source), ("b.rs", other)]).is_empty()
}

#[test]
fn every_form_of_path_is_an_edge() {
    for source in [
        "use crate::b;",
        "use crate::{c::{C, D}, b::{self as other}};",
        "use {std::fmt, crate::{{b::*}}};",
        "use super::b::B;",
        "use super::*;",
        "mod inner { use super::{super::b::B}; }",
        "fn f() { g(crate::b::h::<u8>()) }",
        "fn f() { crate::c::h::<crate::b::B>() }",
        "fn f() { assert!(super::b::g()); }",
        "macro_rules! m { () => { $crate::b::g() } }",
    ] {
        assert!(closes_cycle(source), "{source}");
    }
}

#[test]
fn a_path_attribute_names_the_file_of_one_module() {
    let root = r#"#[path = "other.rs"] #[allow(unused)] mod a; mod b;"#;
    let files = [("lib.rs", root), ("other.rs", "use crate::b;"), ("b.rs", "use crate::a;")];
    assert_eq!(cycles(&files).len(), 1);
}

#[test]
fn reexports_belong_to_their_module() {
    for path in ["B::new", "Alias", "Globbed", "c"] {
        assert!(closes_cycle(&format!("fn f() {{ crate::{path}() }}")), "{path}");
    }
}

#[test]
fn comments_strings_and_other_paths_are_ignored() {
    for source in [
        "/// [`crate::b`]\nfn f() {} // crate::b\n/* /* nested */ crate::b */",
        r##"fn f() { g('"', "crate::b", r#"" crate::b"#) }"##,
        "mod b {} mod inner { use super::b; }",
        "pub(crate) use other::b;",
        "use crate::{Root, a::A, c::b};",
    ] {
        assert!(!closes_cycle(source), "{source}");
    }
}

#[test]
fn test_code_is_ignored() {
    for source in [
        "#![cfg(test)] use crate::b;",
        "#[cfg(test)] mod tests;",
        "#[cfg(all(test, unix))] mod tests { use crate::b; }",
        r#"#[cfg(any(test, feature = "fuzz"))] use crate::b;"#,
        "#[cfg(test)] impl<T, U> From<crate::B> for A<T, U> {}",
        "fn f() { #[cfg(test)] if g() {} else { crate::b::h() } }",
        "struct A { #[cfg(test)] field: crate::B }",
    ] {
        assert!(!closes_cycle(source), "{source}");
    }
}

#[test]
fn product_code_beside_test_code_is_scanned() {
    for source in [
        "#[cfg(not(test))] use crate::b;",
        "#[cfg(any(test, unix))] use crate::b;",
        "#[cfg(test)] mod tests {} use crate::b;",
        "struct A { #[cfg(test)] first: u8, second: crate::B }",
    ] {
        assert!(closes_cycle(source), "{source}");
    }
}

#[test]
fn cycle_is_reported_once_with_a_file_per_edge() {
    let files = [
        ("lib.rs", "mod a; mod b; mod c { use crate::a; } mod d { use crate::{a, b}; }"),
        ("a.rs", "mod inner;"),
        ("a/inner.rs", "use super::super::b;"),
        ("b/mod.rs", "use crate::c;"),
    ];
    assert_eq!(cycles(&files), ["a -> b in a/inner.rs\nb -> c in b/mod.rs\nc -> a in lib.rs"]);
}
