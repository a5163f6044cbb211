//! Parses and formats table options by name, in the form `name=value`.

use super::{OptionChanges, Options, REPLICAS, Scope, parse_positive};
use crate::level::Level;

/// A description of the valid values of an option, such as `ack=all or ack=leader`.
pub(super) type Expected = &'static str;

/// The function that parses a value and stores it in the option's field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Parser {
    /// The option can be changed after the table is created.
    Mutable(fn(&mut OptionChanges, &str) -> Result<(), Expected>),
    /// The option is fixed when the table is created.
    Fixed(fn(&mut Options, &str) -> Result<(), Expected>),
}

/// The declaration of one field of [`Options`].
#[derive(Clone, Copy, Debug)]
pub struct TableOption {
    /// The name, which is the same in all interfaces.
    pub name: &'static str,
    /// A summary of the values, such as `all|leader`.
    pub syntax: &'static str,
    /// The values that `--help` lists, each with its description.
    pub help: &'static [(&'static str, &'static str)],
    /// Whether `stela table show` lists the option at its default. This is false for new options, because released
    /// output must not change.
    pub is_displayed_at_default: bool,
    /// The format level that a change or a non-default value requires.
    #[doc(hidden)]
    pub level: Level,
    /// The clusters to which a value applies.
    #[doc(hidden)]
    pub scope: Scope,
    /// A value other than the default that is valid for a table with three replicas. Tests pass it through each layer.
    #[doc(hidden)]
    pub example: &'static str,
    /// Whether SQL must preserve the case of a value.
    #[doc(hidden)]
    pub is_case_sensitive: bool,
    pub(super) is_default: fn(&Options) -> bool,
    pub(super) copy: fn(&Options, &mut Options),
    pub(super) format: fn(&Options) -> String,
    pub(super) parser: Parser,
}

/// The reason why an assignment of the form `name=value` is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OptionError {
    /// No option has the name in this assignment.
    #[error("'{0}' is wrong: it takes {syntax}", syntax = mutable_syntax())]
    UnknownName(String),
    /// The option does not accept the value.
    #[error("'{assignment}' is wrong: it takes {expected}")]
    InvalidValue {
        /// The rejected assignment.
        assignment: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// This assignment would change an option that is fixed when the table is created.
    #[error(
        "'{0}' is not possible here: it is fixed when the table is created, so create another one with it and import the rows"
    )]
    Fixed(String),
    /// This assignment repeats an option.
    #[error("'{0}' gives an option twice; give it once")]
    Duplicate(String),
}

/// Lists the syntax of the basic options that can be changed. The message is released, so newer options are omitted.
fn mutable_syntax() -> String {
    let mutable = TableOption::ALL
        .iter()
        .filter(|option| option.is_mutable() && option.is_displayed_at_default);
    let mut forms: Vec<_> =
        mutable.map(|option| format!("{}={}", option.name, option.syntax)).collect();
    let last = forms.pop().unwrap_or_default();
    format!("{} or {last}", forms.join(", "))
}

impl TableOption {
    /// Looks up an option by name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        Self::ALL.iter().find(|option| option.name == name)
    }

    /// Returns whether the option can be changed after the table is created.
    #[must_use]
    pub fn is_mutable(&self) -> bool {
        matches!(self.parser, Parser::Mutable(_))
    }

    /// Returns whether the values are numbers. The name of a zone is a string even if it consists of digits.
    #[doc(hidden)]
    #[must_use]
    pub fn is_numeric(&self) -> bool {
        self.syntax == "N"
    }

    /// Formats the value that this option has in `options`.
    #[must_use]
    pub fn value(&self, options: &Options) -> String {
        (self.format)(options)
    }
}

/// A string of the form `name=value` that names a known option.
struct Assignment<'a> {
    text: &'a str,
    option: &'static TableOption,
    value: &'a str,
}

impl<'a> Assignment<'a> {
    fn parse(text: &'a str) -> Result<Self, OptionError> {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let option =
            TableOption::named(name).ok_or_else(|| OptionError::UnknownName(text.into()))?;
        Ok(Self { text, option, value })
    }

    fn apply_to_changes(&self, changes: &mut OptionChanges) -> Result<(), OptionError> {
        match self.option.parser {
            Parser::Mutable(parse) => parse(changes, self.value).map_err(|e| self.invalid_value(e)),
            Parser::Fixed(_) => Err(OptionError::Fixed(self.text.into())),
        }
    }

    fn apply_to_options(&self, options: &mut Options) -> Result<(), OptionError> {
        match self.option.parser {
            Parser::Mutable(_) => {
                let mut changes = OptionChanges::default();
                self.apply_to_changes(&mut changes)?;
                *options = changes.apply(*options);
                Ok(())
            }
            Parser::Fixed(parse) => parse(options, self.value).map_err(|e| self.invalid_value(e)),
        }
    }

    fn invalid_value(&self, expected: Expected) -> OptionError {
        OptionError::InvalidValue { assignment: self.text.into(), expected }
    }
}

/// Applies assignments to the default of `T`. Each option may be assigned once.
fn parse_all<T: Default>(
    assignments: &[impl AsRef<str>],
    apply: impl Fn(&Assignment<'_>, &mut T) -> Result<(), OptionError>,
) -> Result<T, OptionError> {
    let mut parsed = T::default();
    let mut assigned = Vec::new();

    for text in assignments {
        let assignment = Assignment::parse(text.as_ref())?;
        apply(&assignment, &mut parsed)?;
        if assigned.contains(&assignment.option.name) {
            return Err(OptionError::Duplicate(assignment.text.into()));
        }
        assigned.push(assignment.option.name);
    }
    Ok(parsed)
}

impl Options {
    /// Parses the options of a new table from strings of the form `name=value`.
    ///
    /// # Errors
    /// A name is unknown or repeated, or a value is invalid.
    pub fn parse(assignments: &[impl AsRef<str>]) -> Result<Self, OptionError> {
        parse_all(assignments, |assignment, options| assignment.apply_to_options(options))
    }

    /// Sets one option of a new table.
    ///
    /// # Errors
    /// The name is unknown, or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), OptionError> {
        Assignment::parse(&format!("{name}={value}"))?.apply_to_options(self)
    }
}

impl OptionChanges {
    /// Parses changes to an existing table from strings of the form `name=value`. The names are those of the options,
    /// and `replicas`.
    ///
    /// # Errors
    /// A name is unknown or repeated, a value is invalid, or an option cannot be changed.
    pub fn parse(assignments: &[impl AsRef<str>]) -> Result<Self, OptionError> {
        let (counts, options): (Vec<&str>, Vec<&str>) = assignments
            .iter()
            .map(AsRef::as_ref)
            .partition(|text| text.split('=').next() == Some(REPLICAS));
        let changes =
            parse_all(&options, |assignment, changes| assignment.apply_to_changes(changes))?;

        match counts[..] {
            [] => Ok(changes),
            [text] => Ok(Self { replicas: Some(parse_replicas(text)?), ..changes }),
            [_, repeated, ..] => Err(OptionError::Duplicate(repeated.into())),
        }
    }
}

fn parse_replicas(assignment: &str) -> Result<u32, OptionError> {
    let count = assignment.split_once('=').and_then(|(_, value)| parse_positive(value));
    count.ok_or_else(|| OptionError::InvalidValue {
        assignment: assignment.into(),
        expected: "replicas=N with a number of replicas from 1",
    })
}
