//! The answers of commands, and how they are printed: as JSON, or in one of the two table layouts that operators and
//! their tools know.
//!
//! Invariant: commands return values. Only this module turns tables into text, so each layout is defined in one place.

mod cell;
mod json;
mod output;
mod plain;
mod ruled;
mod screen;
mod units;

pub use cell::{Cell, Table};
pub use output::{Answer, AnswerPart};
pub use stela_common::escape::{MAX_QUOTED_CHARS, escaped, quoted};
pub use stela_types::units::age;

use std::io::{self, IsTerminal as _, Write};

/// The set of columns and state names that tables use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// The layout of the operators' manual: states such as `kTabletHealthy`, a `ttl` column, and no `diskused`.
    Classic,
    /// The layout of OpenMLDB 0.9, which scripts read by position.
    Current,
}

/// How answers are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Style {
    /// Print tables as JSON.
    pub json: bool,
    /// The maximum length of a cell in a plain table, in bytes.
    pub max_cell_bytes: usize,
    /// The terminal, or `None` if the output is a pipe or a file.
    pub screen: Option<Screen>,
}

/// A terminal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Screen {
    /// The width that tables must fit, or `None` to leave them unchanged.
    pub width: Option<usize>,
}

impl Screen {
    /// Returns the terminal on standard output, if there is one.
    pub fn of_stdout() -> Option<Self> {
        let out = io::stdout();
        let size = || rustix::termios::tcgetwinsize(&out).ok();
        let width = || size().map(|size| usize::from(size.ws_col)).filter(|width| *width > 0);
        out.is_terminal().then(|| Self { width: width() })
    }
}

impl Style {
    /// Returns the style for standard output that does not truncate cells.
    pub fn untruncated(json: bool) -> Self {
        Self { json, max_cell_bytes: usize::MAX, screen: Screen::of_stdout() }
    }
}

/// Prints a complete answer and flushes it.
pub fn write(out: &mut dyn Write, answer: &Answer, style: Style) -> io::Result<()> {
    let text = if style.json { json::answer(answer) } else { text(answer, style) };
    out.write_all(text.as_bytes())?;
    out.flush()
}

fn text(answer: &Answer, style: Style) -> String {
    let mut text = String::new();
    let width = style.screen.and_then(|screen| screen.width);

    for part in &answer.parts {
        match part {
            AnswerPart::Line(line) => {
                // Messages may have several lines.
                let lines = line.split('\n').map(escaped).collect::<Vec<_>>().join("\n");
                text.push_str(if style.screen.is_some() { &lines } else { line });
                text.push('\n');
            }
            AnswerPart::Value(label, value) => {
                text.push_str(label);
                // Scripts get the unescaped value.
                text.push_str(&if style.screen.is_some() { escaped(value) } else { value.into() });
                text.push('\n');
            }
            AnswerPart::Plain(table) => text.push_str(&match width {
                Some(width) => screen::table(table, style.max_cell_bytes, width),
                None => plain::table(table, style.max_cell_bytes),
            }),
            AnswerPart::Ruled(table) => text.push_str(&ruled::table(table)),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_printed_in_its_order() {
        let mut table = Table::new(&["#", "name"]);
        table.push(vec![Cell::number(1u64), Cell::text("demo_db")]);
        let answer = Answer {
            parts: vec![AnswerPart::Line("ok".into()), AnswerPart::Plain(table)],
            ..Answer::default()
        };
        let style = Style { json: false, max_cell_bytes: 256, screen: None };
        let mut out = Vec::new();
        write(&mut out, &answer, style).unwrap();
        // Sample D12 of the reference.
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "ok\n  #  name   \n--------------\n  1  demo_db\n"
        );
    }
}
