//! A question as users write it. HTTP, Python and `ns_client` share these words.

use stela_types::code::Refusal;
use stela_types::schema::Column;

use super::parse::column_number;
use super::window::Window;
use super::{Aggregate, Condition, Every, Function, Question, wrong};

/// The words that do not name a function.
const OPTIONS: [&str; 6] = ["by", "every", "window", "zone", "where", "fill"];

/// A question whose columns are names, and whose other parts are text.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct QuestionText {
    /// The functions, each with its column; `None`: rows are counted.
    pub aggregates: Vec<(Function, Option<String>)>,
    /// The columns whose values make a group.
    pub by: Vec<String>,
    /// The length of a bucket.
    pub every: Option<String>,
    /// How far back from the end of its bucket each answer looks.
    pub window: Option<String>,
    /// The time zone of the calendar.
    pub zone: Option<String>,
    /// Conditions, all of which a row must meet.
    pub conditions: Vec<String>,
    /// Buckets without rows have an answer as well.
    pub fill: bool,
}

impl QuestionText {
    /// Whether [`set`](Self::set) takes this word.
    #[must_use]
    pub fn takes(word: &str) -> bool {
        OPTIONS.contains(&word) || Function::named(word).is_some()
    }

    /// Adds a word with its value, such as `avg` and `celsius`, `every` and `1h`, or `count` and `true`.
    ///
    /// # Errors
    /// There is no such word, or the value does not fit it.
    pub fn set(&mut self, word: &str, value: &str) -> Result<(), Refusal> {
        let once = |option: &mut Option<String>| match option.replace(value.into()) {
            Some(_) => Err(wrong(format!("{word} is given twice"))),
            None => Ok(()),
        };
        match (word, value) {
            ("every", _) => once(&mut self.every)?,
            ("window", _) => once(&mut self.window)?,
            ("zone", _) => once(&mut self.zone)?,
            ("by", _) => self.by.push(value.into()),
            ("where", _) => self.conditions.push(value.into()),
            ("fill", "true" | "false") => self.fill = value == "true",
            ("fill", _) => return Err(wrong(format!("fill={value} is neither true nor false"))),
            ("count", "true") => self.aggregates.push((Function::Count, None)),
            _ => {
                let function = Function::named(word).ok_or_else(|| unknown_word_error(word))?;
                self.aggregates.push((function, Some(value.into())));
            }
        }
        Ok(())
    }

    /// The question about rows with these columns, which must meet a `further` condition as well.
    ///
    /// # Errors
    /// It does not fit them, or a text cannot be read.
    pub fn question(
        &self,
        columns: &[Column],
        further: Option<Condition>,
    ) -> Result<Question, Refusal> {
        let number = |name: &String| column_number(name, columns);
        let aggregates = self.aggregates.iter().map(|(function, column)| {
            Ok(Aggregate { function: *function, column: column.as_ref().map(number).transpose()? })
        });
        let aggregates = aggregates.collect::<Result<_, Refusal>>()?;
        let by = self.by.iter().map(number).collect::<Result<_, _>>()?;
        let mut every = self.every.as_deref().map(Every::parse).transpose()?.unwrap_or_default();
        if let Some(zone) = &self.zone {
            every = every.zone(zone)?;
        }
        self.window(&every)?;
        let condition = Condition::both(further, Condition::parse_all(&self.conditions, columns)?);
        let question = Question::new(columns, aggregates, by, every, condition)?;
        let mut fields = vec!["time"];
        for Column { name, .. } in &question.answer {
            if fields.contains(&name.as_str()) {
                return Err(wrong(format!("the answer would have the field {name} twice")));
            }
            fields.push(name);
        }
        Ok(question)
    }

    pub(crate) fn window(&self, every: &Every) -> Result<Option<Window>, Refusal> {
        self.window.as_deref().map(|text| Window::parse(text, every)).transpose()
    }
}

fn unknown_word_error(word: &str) -> Refusal {
    let functions: Vec<_> = Function::ALL.iter().map(ToString::to_string).collect();
    let (functions, options) = (functions.join(", "), OPTIONS.join(", "));
    wrong(format!(
        "a question has no '{word}': it has {functions}, percentiles such as p95, and {options}"
    ))
}
