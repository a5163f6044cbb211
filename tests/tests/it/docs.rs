//! Checks that the links in the documentation point to existing files, headings and functions, and that the pages
//! which messages, alert rules and comments cite exist.

#![allow(clippy::unwrap_used)] // a helper that cannot read the repository fails its test

use std::path::{Path, PathBuf};

use stela_common::fs;

/// The kinds of files that may cite a page. A file without an extension is a script.
const CITING_EXTENSIONS: [&str; 13] =
    ["", "8", "html", "java", "js", "json", "md", "proto", "py", "rs", "sh", "yaml", "yml"];

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The directories that only a release may change, besides those of the format levels.
const FROZEN_DIRS: [&str; 3] = ["released/interface", "python/released", "java/released"];

/// Returns the source files under a directory, without build output and the frozen files of releases.
fn source_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(dir).unwrap() {
        let name = path.file_name().unwrap().to_string_lossy();
        let is_skipped = ["target", "node_modules", "seeds", "corpus"].contains(&&*name)
            || name.starts_with('.') && ![".ci", ".github"].contains(&&*name)
            || FROZEN_DIRS.iter().any(|frozen| path.ends_with(frozen))
            || dir.ends_with("released") && name.starts_with("level");
        match (is_skipped, path.is_dir()) {
            (true, _) => {}
            (false, true) => files.extend(source_files(&path)),
            (false, false) => files.push(path),
        }
    }
    files
}

/// Returns the lines of a Markdown page that are outside its fenced code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Converts a heading to the anchor that links use.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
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

/// Returns the paths of manual pages in any text, each with its anchor if it has one.
fn cited_pages(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices("docs/").filter_map(|(at, _)| {
        let rest = &text[at..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_.#".contains(c));
        let target = rest[..end.unwrap_or(rest.len())].trim_end_matches(['.', '#']);
        let page = Path::new(target.split('#').next()?);
        page.extension().is_some_and(|extension| extension == "md").then_some(target)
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
        let mut headings = prose_lines(&text).filter_map(|line| line.strip_prefix('#'));
        let has_heading = headings.any(|line| anchor(line.trim_start_matches('#')) == heading)
            || text.contains(&format!("id=\"{heading}\""));
        return (!has_heading).then(|| format!("{target}: there is no such heading"));
    }
    let function = name.strip_prefix('`').and_then(|name| name.strip_suffix('`'));
    let function = function.filter(|name| target.ends_with(".rs") && !name.contains('.'))?;
    let has_function = ["(", "<"].iter().any(|next| text.contains(&format!("fn {function}{next}")));
    (!has_function).then(|| format!("{target}: there is no function {function}"))
}

/// Returns the path and the prose of every Markdown file.
fn pages() -> Vec<(PathBuf, String)> {
    let mut files = source_files(repository());
    files.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    let with_prose = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        (path, prose_lines(&text).collect::<Vec<_>>().join("\n"))
    };
    files.into_iter().map(with_prose).collect()
}

#[test]
fn documentation_has_no_broken_links() {
    let (mut errors, mut checked) = (Vec::new(), 0);
    for (path, text) in pages() {
        checked += links(&text).count();
        let link_errors = links(&text).filter_map(|link| link_error(&path, link));
        errors.extend(link_errors.map(|error| format!("{}: {error}", path.display())));
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(checked > 300, "only {checked} links were found");
}

#[test]
fn every_page_of_the_manual_is_linked_from_the_index() {
    let index = repository().join("docs/README.md");
    let text = fs::read_to_string(&index).unwrap();
    let mut linked: Vec<PathBuf> =
        links(&text).map(|(_, page)| index.with_file_name(page)).collect();
    linked.push(index);
    let mut unlinked: Vec<PathBuf> = pages().into_iter().map(|(path, _)| path).collect();
    unlinked.retain(|path| path.starts_with(repository().join("docs")) && !linked.contains(path));
    assert!(unlinked.is_empty(), "{unlinked:#?}");
}

/// The anchors that `stela doctor` appends to its page are checked beside its findings.
#[test]
fn messages_and_alert_rules_cite_existing_pages() {
    let (mut errors, mut citing) = (Vec::new(), Vec::new());
    let from = repository().join("README.md");
    for path in source_files(repository()) {
        let extension = path.extension().unwrap_or_default().to_string_lossy();
        if !CITING_EXTENSIONS.contains(&&*extension) {
            continue;
        }
        let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
        for target in cited_pages(&text) {
            citing.push(path.clone());
            let error = link_error(&from, ("", target));
            errors.extend(error.map(|error| format!("{}: {error}", path.display())));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    for expected in ["deploy/monitoring/alerts.yml", "meta/doctor/src/report.rs"] {
        assert!(citing.contains(&repository().join(expected)), "{expected} was not checked");
    }
}

#[test]
fn links_to_missing_functions_and_headings_are_detected() {
    let page = repository().join("docs/internals/code-tour.md");
    let check = |name| link_error(&page, (name, "../../tablet/src/write/client.rs"));
    assert_eq!((check("`drain`"), check("the write path")), (None, None));
    assert!(check("`drains`").is_some());
    assert!(
        link_error(&page, ("put", "#a-put")).is_none()
            && link_error(&page, ("put", "#puts")).is_some()
    );
}
