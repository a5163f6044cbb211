//! Table options on the command line. [`TableOption::ALL`] defines their names, values and help.

use stela_types::defaults::{REPLICAS, TTL_MINUTES, TTL_ROWS, Unspecified};
use stela_types::options::{OptionError, Options, TableOption};

use crate::print::{Cell, Table};

/// The settings that `stela table set` changes besides the options, with their descriptions.
const OTHER_SETTINGS: [(&str, &str); 3] = [
    (REPLICAS, "add or remove replicas until each partition has N"),
    (TTL_MINUTES, "expire rows that are older than N minutes; 0 means never"),
    (TTL_ROWS, "keep only the newest N rows of each key; 0 means all"),
];

/// Returns the description of the options for the help of `stela table set`.
pub(crate) fn help() -> String {
    let options = TableOption::ALL.iter().flat_map(|option| {
        option
            .help
            .iter()
            .map(|(value, description)| (format!("{}={value}", option.name), *description))
    });
    let others = OTHER_SETTINGS.map(|(name, description)| (format!("{name}=N"), description));

    let mut help = String::new();
    for (assignment, description) in others.into_iter().chain(options) {
        help += &format!("{assignment:<19}  {description}\n");
    }
    help + "\nExample: stela table set db1.orders sync=interval:100 min_insync=2 --nameservers 10.0.0.1:6527"
}

/// Returns whether the argument has the form `OPTION=VALUE` with a known option.
pub(crate) fn is_option(word: &str) -> bool {
    word.split_once('=').is_some_and(|(name, _)| TableOption::named(name).is_some())
}

/// Removes the options that the arguments set from `unspecified`, so that no default applies to them.
pub(crate) fn remove_specified(words: &[impl AsRef<str>], unspecified: &mut Unspecified) {
    for (name, _) in words.iter().filter_map(|word| word.as_ref().split_once('=')) {
        unspecified.remove(name);
    }
}

/// Returns the words that complete an option: `name=value` for each fixed value, and otherwise `name=`.
pub(crate) fn completions() -> Vec<String> {
    let words = TableOption::ALL.iter().flat_map(|option| {
        // Placeholders are written in capitals.
        let literal =
            |value: &'static str| value.trim_end_matches(|c: char| c.is_ascii_uppercase());
        option.syntax.split('|').map(move |value| format!("{}={}", option.name, literal(value)))
    });
    words.collect()
}

/// Parses the options of a new table.
pub(crate) fn parse_new(words: &[impl AsRef<str>]) -> Result<Options, OptionError> {
    Options::parse(words)
}

/// Returns the name and value of each option to display, in the syntax that the parser accepts.
pub(crate) fn name_value_pairs(options: &Options) -> Vec<(&'static str, String)> {
    let is_displayed = |option: &&TableOption| {
        option.is_displayed_at_default || option.value(options) != option.value(&Options::default())
    };

    TableOption::ALL
        .iter()
        .filter(is_displayed)
        .map(|option| (option.name, option.value(options)))
        .collect()
}

/// Returns the options as `stela table show` prints them. Released scripts expect a number for `min_insync`.
pub(crate) fn options_table(options: &Options) -> Table {
    let mut table = Table::new(&["option", "value"]);
    for (name, value) in name_value_pairs(&Options { min_insync_majority: false, ..*options }) {
        let takes_number = TableOption::named(name).is_some_and(TableOption::is_numeric);
        let number = value.parse::<u64>().ok().filter(|_| takes_number);
        table.push(vec![Cell::text(name), number.map_or_else(|| Cell::text(value), Cell::number)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use stela_types::options::{Ack, OptionChanges, Read, Replace, Sync};

    use super::*;

    #[test]
    fn only_named_options_change() {
        let words =
            OptionChanges::parse(&["sync=interval:100", "min_insync=2", "read=confirm"]).unwrap();
        let changed = words.apply(Options { ack: Ack::Leader, ..Options::default() });
        let sync = Sync::Interval(100);
        let wanted = Options {
            ack: Ack::Leader,
            sync,
            min_insync: 2,
            read: Read::Confirm,
            ..Options::default()
        };
        assert_eq!(changed, wanted);
        assert_eq!(OptionChanges::parse(&[""; 0]).unwrap(), OptionChanges::default());
    }

    #[test]
    fn a_new_table_can_replace_rows() {
        let options = parse_new(&["min_insync=2", "replace=time"]).unwrap();
        assert_eq!(
            options,
            Options { min_insync: 2, replace: Replace::Time, ..Options::default() }
        );
        assert_eq!(parse_new(&["replace=nothing"]), Ok(Options::default()));

        for (words, text) in [
            (
                &["replace=key"][..],
                "'replace=key' is wrong: it takes replace=nothing or replace=time",
            ),
            (&["replace=time", "replace=time"], "gives an option twice"),
            (&["replace=time", "x"], "ack=all|leader"),
        ] {
            let error = parse_new(words).unwrap_err().to_string();
            assert!(error.contains(text), "{words:?}: {error}");
        }
    }

    #[test]
    fn zone_options_are_shown_only_if_set() {
        let shown = |words: &[&str]| -> Vec<serde_json::Value> {
            let rows = options_table(&parse_new(words).unwrap()).rows;
            rows.into_iter().skip(4).flatten().map(|cell| cell.json).collect()
        };
        assert!(shown(&[]).is_empty());
        let expected = serde_json::json!(["min_insync_zones", 2, "leader_zone", "007"]);
        assert_eq!(
            serde_json::Value::from(shown(&["min_insync_zones=2", "leader_zone=007"])),
            expected
        );
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (word, text) in [
            ("ack=some", "'ack=some' is wrong: it takes ack=all or ack=leader"),
            ("sync=interval", "sync=commit or sync=interval:MS"),
            ("sync=interval:0", "1 to 60000 ms"),
            ("sync=interval:60001", "1 to 60000 ms"),
            ("min_insync=0", "a number of replicas from 1"),
            ("min_insync=many", "a number of replicas from 1"),
            ("read=maybe", "read=permit or read=confirm"),
            ("replace=time", "it is fixed when the table is created"),
            ("ttl=4", "ack=all|leader"),
            ("x", "ack=all|leader"),
        ] {
            let error = OptionChanges::parse(&[word]).unwrap_err().to_string();
            assert!(error.contains(text), "{word}: {error}");
        }
        let twice = OptionChanges::parse(&["ack=all", "ack=leader"]).unwrap_err().to_string();
        assert!(twice.contains("gives an option twice"), "{twice}");
    }
}
