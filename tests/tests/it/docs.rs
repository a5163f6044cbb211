//! Checks that the links in the documentation point to existing files, headings and functions.

use std::path::Path;

use stela_common::fs;

/// Converts a heading to the anchor that links use.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().trim().to_lowercase().replace(' ', "-")
}

/// Returns the links of a document as (text, target), excluding those to other sites.
fn links(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.match_indices("](").filter_map(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + 2..]);
        let target = &after[..after.find(')')?];
        let name = &before[before.rfind('[')? + 1..];
        (!target.contains("://") && !target.contains(char::is_whitespace)).then_some((name, target))
    })
}

/// Returns the reason why a link is broken, or `None` if it is valid. If a link to Rust code has a name in backticks as
/// its text, the file must define a function of that name.
fn link_error(from: &Path, (name, target): (&str, &str)) -> Option<String> {
    let (file, heading) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    if !fs::exists(&path) {
        return Some(format!("{target}: there is no such file"));
    }
    let text =
        if path.is_file() { fs::read_to_string(&path).unwrap_or_default() } else { String::new() };
    if !heading.is_empty() {
        let mut headings = text.lines().filter_map(|line| line.strip_prefix('#'));
        let found = headings.any(|line| anchor(line.trim_start_matches('#')) == heading)
            || text.contains(&format!("id=\"{heading}\""));
        return (!found).then(|| format!("{target}: there is no such heading"));
    }
    let function = name.strip_prefix('`').and_then(|name| name.strip_suffix('`'));
    let function = function.filter(|name| target.ends_with(".rs") && !name.contains('.'))?;
    let found = ["(", "<"].iter().any(|next| text.contains(&format!("fn {function}{next}")));
    (!found).then(|| format!("{target}: there is no function {function}"))
}

#[test]
fn documentation_has_no_broken_links() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut documents = fs::read_dir(root.join("docs")).unwrap();
    documents.retain(|path| path.extension().is_some_and(|e| e == "md"));
    documents.push(root.join("README.md"));
    let mut errors = Vec::new();
    for path in documents {
        let text = fs::read_to_string(&path).unwrap();
        let found = links(&text).filter_map(|link| link_error(&path, link));
        errors.extend(found.map(|error| format!("{}: {error}", path.display())));
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn links_to_missing_functions_and_headings_are_detected() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/internals/code-tour.md");
    let check = |name| link_error(&page, (name, "../../tablet/src/write.rs"));
    assert_eq!((check("`drain`"), check("the write path")), (None, None));
    assert!(check("`drains`").is_some());
    assert!(
        link_error(&page, ("put", "#a-put")).is_none()
            && link_error(&page, ("put", "#puts")).is_some()
    );
}
