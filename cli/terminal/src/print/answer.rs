//! The answer of a command.

use stela_types::code::{Code, Refusal};

use super::Table;

/// A part of an answer.
#[derive(Clone, PartialEq, Debug)]
pub enum Part {
    /// A line of text.
    Line(String),
    /// The text of a user behind a label.
    Value(&'static str, String),
    /// A table in the format of most commands.
    Plain(Table),
    /// A table with rulers, as `showschema` prints it.
    Ruled(Table),
}

/// The answer of a command.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Answer {
    /// The parts for standard output, in order.
    pub parts: Vec<Part>,
    /// Whether the command failed.
    pub failed: bool,
    /// Causes for standard error, if the texts on standard output have no place for them.
    pub causes: Vec<String>,
    /// Whether the session ends.
    pub end: bool,
}

impl Answer {
    /// A successful answer of one line.
    pub fn done(line: impl Into<String>) -> Self {
        Self { parts: vec![Part::Line(line.into())], ..Self::default() }
    }

    /// A failed answer of one line.
    pub fn failed(line: impl Into<String>) -> Self {
        Self { failed: true, ..Self::done(line) }
    }

    /// A failed answer whose line is the error, followed by its causes.
    pub fn error(error: &anyhow::Error) -> Self {
        Self::failed(format!("{error:#}"))
    }

    /// A table.
    pub fn table(table: Table) -> Self {
        Self { parts: vec![Part::Plain(table)], ..Self::default() }
    }

    /// A failed answer: the text of the command, followed by that of the server.
    ///
    /// If no server answered, the texts of `ns_client` end after `error msg: `, and the cause goes to standard error.
    pub fn refused(words: &str, refusal: &Refusal) -> Self {
        if refusal.code == Code::RpcFailed {
            return Self::failed(words).because(&refusal.text);
        }
        Self::failed(format!("{words}{}", refusal.text))
    }

    /// Adds a cause for standard error.
    pub fn because(mut self, cause: impl Into<String>) -> Self {
        self.causes.push(cause.into());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_server_said_goes_to_standard_error() {
        let said = Answer::refused("failed to drop. error msg: ", &Code::TableNotFound.into());
        assert_eq!(said, Answer::failed("failed to drop. error msg: table does not exist"));
        let silent = Answer::refused(
            "failed to drop. error msg: ",
            &Refusal::new(Code::RpcFailed, "no answer"),
        );
        assert_eq!(silent, Answer::failed("failed to drop. error msg: ").because("no answer"));
    }
}
