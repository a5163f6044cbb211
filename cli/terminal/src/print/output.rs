//! The result of a command, before it is formatted.

use stela_types::code::{Code, Refusal};

use super::Table;

/// A part of an answer.
#[derive(Clone, PartialEq, Debug)]
pub enum AnswerPart {
    /// A line of text.
    Line(String),
    /// A label followed by user data.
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
    pub parts: Vec<AnswerPart>,
    /// Whether the command failed.
    pub failed: bool,
    /// Causes and notes for standard error, which the messages on standard output do not include.
    pub causes: Vec<String>,
    /// Whether the session ends.
    pub end: bool,
}

impl Answer {
    /// Creates a successful one-line answer.
    pub fn done(line: impl Into<String>) -> Self {
        Self { parts: vec![AnswerPart::Line(line.into())], ..Self::default() }
    }

    /// Creates a failed one-line answer.
    pub fn failed(line: impl Into<String>) -> Self {
        Self { failed: true, ..Self::done(line) }
    }

    /// Creates a failed answer whose line is the error, followed by its causes.
    pub fn error(error: &anyhow::Error) -> Self {
        Self::failed(format!("{error:#}"))
    }

    /// Creates a successful answer with one table.
    pub fn table(table: Table) -> Self {
        Self { parts: vec![AnswerPart::Plain(table)], ..Self::default() }
    }

    /// Creates a failed answer that consists of `prefix` and the server's error message.
    ///
    /// If no server responded, the line ends after the prefix, as in OpenMLDB's `ns_client`, and the cause goes to
    /// standard error.
    pub fn refused(prefix: &str, refusal: &Refusal) -> Self {
        if refusal.code == Code::RpcFailed {
            return Self::failed(prefix).because(&refusal.text);
        }
        Self::failed(format!("{prefix}{}", refusal.text))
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
    fn transport_errors_go_to_standard_error() {
        let rejected = Answer::refused("failed to drop. error msg: ", &Code::TableNotFound.into());
        assert_eq!(rejected, Answer::failed("failed to drop. error msg: table does not exist"));
        let silent = Answer::refused(
            "failed to drop. error msg: ",
            &Refusal::new(Code::RpcFailed, "no answer"),
        );
        assert_eq!(silent, Answer::failed("failed to drop. error msg: ").because("no answer"));
    }
}
