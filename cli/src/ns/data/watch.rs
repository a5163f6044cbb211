//! `get` and `scan` with `--watch`: prints new rows as they are committed, until Ctrl-C.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::de::{Deserialize, Deserializer, Visitor};
use serde_json::Value;
use stela_client::{TableHandle, Watch, WatchRows, WatchToken};
use stela_types::code::Refusal;
use tokio::sync::Notify;

use super::super::Session;
use super::{index_of, open};
use crate::print::{Answer, escaped};
use crate::shell::unsigned;
use crate::{eprint_error, print_stdout};

const USAGE: &str =
    "watch format error. eg: get table_name [key [index_name]] --watch [--after=token]";
/// The exit status after Ctrl-C outside of a watch.
const EXIT_INTERRUPTED: i32 = 130;

/// The arguments of a command with `--watch`. Timestamps among them are ignored.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct WatchArgs<'a> {
    table: &'a str,
    key: Option<&'a str>,
    index: Option<&'a str>,
    after: Option<&'a str>,
}

impl<'a> WatchArgs<'a> {
    /// Parses the arguments. Returns `None` if they do not include `--watch`.
    pub(super) fn read(args: &[&'a str]) -> Option<Result<Self, &'static str>> {
        let mut watch = false;
        let mut after = None;
        let mut words = Vec::new();
        for word in args {
            match word.strip_prefix("--after=") {
                Some(token) => after = Some(token),
                None if *word == "--watch" => watch = true,
                None => words.push(*word),
            }
        }
        if !watch {
            return None;
        }

        let Some(table) = words.first().copied() else { return Some(Err(USAGE)) };
        let key = words.get(1).copied();
        let index = words.get(2).copied().filter(|word| unsigned::<u64>(word).is_none());
        Some(Ok(Self { table, key, index, after }))
    }
}

/// A value, both as display text and as JSON.
#[derive(PartialEq, Debug)]
struct DisplayValue(String, Value);

impl<'de> Deserialize<'de> for DisplayValue {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Any;

        // Defines the visitor methods of the types that convert directly to both text and JSON.
        macro_rules! visit_scalars {
            ($($method:ident($of:ty)),*) => {
                $(fn $method<E>(self, value: $of) -> Result<DisplayValue, E> {
                    Ok(DisplayValue(value.to_string(), Value::from(value)))
                })*
            };
        }

        impl Visitor<'_> for Any {
            type Value = DisplayValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }

            visit_scalars!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_str(&str));

            fn visit_f64<E>(self, number: f64) -> Result<DisplayValue, E> {
                let text = number.to_string();
                // JSON cannot represent infinity or NaN as a number.
                let json = if number.is_finite() { number.into() } else { text.clone().into() };
                Ok(DisplayValue(text, json))
            }

            fn visit_unit<E>(self) -> Result<DisplayValue, E> {
                Ok(DisplayValue("-".into(), Value::Null))
            }

            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<DisplayValue, E> {
                self.visit_str(&String::from_utf8_lossy(bytes))
            }
        }

        from.deserialize_any(Any)
    }
}

/// Prints new rows until Ctrl-C, and then the token for resuming the watch.
pub(super) async fn watch(session: &Session, request: WatchArgs<'_>, filters: Vec<&str>) -> Answer {
    let table = match open(session, "watch", request.table, request.table).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };

    let mut watch = filters.into_iter().fold(table.watch::<Vec<DisplayValue>>(), WatchRows::filter);
    if let Some(key) = request.key {
        // As in the other commands, the key is given in its stored form. A `-` may mean null or that string, so both
        // are watched.
        let index = index_of(&table, request.index).ok();
        let index = index.and_then(|position| table.schema().indexes.get(position as usize));
        if let Some(text) = index.and_then(|index| index.with_dashes(key.as_bytes())) {
            watch = watch.key(text);
        }
        // The empty key is stored escaped, and only a key that is passed as a string gets escaped.
        watch = if key.is_empty() { watch.key(key) } else { watch.key(key.as_bytes()) };
    }
    if let Some(index) = request.index {
        watch = watch.index(index);
    }

    let failed = |e: &Refusal| Answer::refused("failed to watch. error msg: ", e);
    match request.after.map(str::parse::<WatchToken>).transpose() {
        Ok(Some(token)) => watch = watch.after(token),
        Ok(None) => {}
        Err(e) => return failed(&e),
    }
    match watch.await {
        Ok(watch) => print_rows(session, &table, watch).await,
        Err(e) => failed(&e),
    }
}

/// Prints the rows of an open watch until Ctrl-C.
async fn print_rows(
    session: &Session,
    table: &TableHandle,
    mut watch: Watch<'_, Vec<DisplayValue>>,
) -> Answer {
    let fields = table.fields();
    if !session.json {
        line(fields.iter().copied());
    }

    // While this flag is set, Ctrl-C ends the watch instead of the process.
    let interrupts = interrupts();
    interrupts.watching.store(true, Ordering::Relaxed);

    let answer = loop {
        let next = tokio::select! {
            () = interrupts.pressed.notified() => {
                let message = format!("to go on behind these rows: --watch --after={}", watch.token());
                break Answer::done(message);
            }
            next = watch.next() => next,
        };
        match next {
            Some(Ok(new)) if session.json => print_stdout(&object(&fields, &new.row)),
            Some(Ok(new)) => line(new.row.iter().map(|DisplayValue(text, _)| text.as_str())),
            // The partition currently has no leader. Its rows will arrive later.
            Some(Err(e)) => eprint_error(&e.text),
            None => break Answer::failed("the watch has ended"),
        }
    };

    interrupts.watching.store(false, Ordering::Relaxed);
    answer
}

fn line<'a>(texts: impl Iterator<Item = &'a str>) {
    let texts: Vec<_> = texts.map(escaped).collect();
    print_stdout(&format!("{}\n", texts.join("  ")));
}

/// Formats a row as one line of JSON, keeping the order of the fields.
fn object(fields: &[&str], row: &[DisplayValue]) -> String {
    let field = |(name, DisplayValue(_, json)): (&&str, &DisplayValue)| {
        format!("{}:{json}", Value::from(*name))
    };
    format!("{{{}}}\n", fields.iter().zip(row).map(field).collect::<Vec<_>>().join(","))
}

/// The state of the Ctrl-C handler. Ctrl-C stops the running watch, or exits the process if there is none.
struct Interrupts {
    watching: AtomicBool,
    pressed: Notify,
}

/// Returns the state of the Ctrl-C handler, which the first call installs.
fn interrupts() -> &'static Interrupts {
    static INTERRUPTS: OnceLock<Interrupts> = OnceLock::new();
    INTERRUPTS.get_or_init(|| {
        tokio::spawn(async {
            while tokio::signal::ctrl_c().await.is_ok() {
                if !interrupts().watching.load(Ordering::Relaxed) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                interrupts().pressed.notify_one();
            }
        });
        Interrupts { watching: AtomicBool::new(false), pressed: Notify::new() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_watch_arguments() {
        fn asked(line: &str) -> Option<Result<WatchArgs<'_>, &'static str>> {
            WatchArgs::read(&line.split(' ').collect::<Vec<_>>())
        }
        assert_eq!(asked("t1 key1 0"), None);
        let of = |key, index, after| Some(Ok(WatchArgs { table: "t1", key, index, after }));
        assert_eq!(asked("t1 --watch"), of(None, None, None));
        assert_eq!(asked("t1 key1 0 0 --watch"), of(Some("key1"), None, None));
        let line = "--watch t1 key1 card 0 --after=5_1.2.0.0";
        assert_eq!(asked(line), of(Some("key1"), Some("card"), Some("5_1.2.0.0")));
        assert_eq!(asked("--watch"), Some(Err(USAGE)));
    }

    #[test]
    fn a_row_is_a_line_of_json() {
        let row = r#"["two  \"words\"", 7, -0.5, null, true]"#;
        let row: Vec<DisplayValue> = serde_json::from_str(row).unwrap();
        let line = object(&["a b", "n", "x", "none", "yes"], &row);
        let expected = r#"{"a b":"two  \"words\"","n":7,"x":-0.5,"none":null,"yes":true}"#;
        assert_eq!(line, format!("{expected}\n"));
    }
}
