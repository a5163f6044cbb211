//! Generates `error-codes.md` from the definition of [`Code`] and its doc comments.

use stela_types::code::Code;

use super::check_page;
use super::markdown::{one_line, table};

const SOURCE: &str = include_str!("../../../../proto/types/src/code.rs");

/// Returns the doc comment of a code, without references to protocol rules such as "(R9)".
fn meaning(code: Code) -> String {
    let (before, _) = SOURCE.split_once(&format!("\n    {code:?} = ")).unwrap();
    let mut lines: Vec<&str> =
        before.lines().rev().map_while(|line| line.trim_start().strip_prefix("///")).collect();
    lines.reverse();
    let mut text = one_line(&lines.concat());
    while let Some((before, after)) = text.split_once(" (R") {
        text = [before, after.split_once(')').unwrap().1].concat();
    }
    text
}

/// Returns whether a request that failed with this code may be retried. The template explains the answers.
fn retry_advice(code: Code) -> &'static str {
    match code {
        Code::Ok => "Not needed",
        Code::TableLoading
        | Code::MakingSnapshot
        | Code::StaleEpoch
        | Code::NotEnoughInSync
        | Code::Busy
        | Code::Quarantined
        | Code::NotServing
        | Code::Behind
        | Code::StaleTable
        | Code::IndexFilling
        | Code::NotLeader
        | Code::OpExists => "Yes",
        // A leader that steps down or loses its lease fails its pending writes, which its successor may still commit.
        Code::TableIsFollower
        | Code::LeaseExpired
        | Code::WriteDataFailed
        | Code::UnknownOutcome
        | Code::SetFailed
        | Code::RpcFailed => "If idempotent",
        _ => "No",
    }
}

#[test]
fn the_page_is_current() {
    let rows = (0..=i32::from(u16::MAX)).filter_map(Code::from_number).map(|code| {
        [
            (code as i32).to_string(),
            format!("`{code:?}`"),
            format!("`{}`", code.text()),
            meaning(code),
            retry_advice(code).to_owned(),
        ]
    });
    check_page(
        "error-codes.md",
        include_str!("templates/error-codes.md.in"),
        &[("codes", table(["Code", "Name", "Default message", "Meaning", "Retry"], rows))],
    );
}
