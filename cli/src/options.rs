//! A table's options as text: `ack=all|leader`, `sync=commit|interval:MS`, `min_insync=N`, `read=permit|confirm`, and
//! for a new table `replace=nothing|time`.

use stela_types::schema::{Ack, OptionChanges, Options, Read, Replace, Sync};

use crate::print::{Cell, Table};

/// What the help of `stela table set` says of each option.
pub(crate) const HELP: &str = "\
ack=all           a write is acknowledged when the whole in-sync set has it (the default)
ack=leader        when the leader has it: a failover may lose acknowledged writes
sync=commit       each replica syncs before it counts (the default)
sync=interval:MS  each replica syncs every MS ms: a power cut of all may lose the last writes
min_insync=N      writes are refused while fewer than N replicas are in sync
read=permit       a leader reads while the in-sync set permits it, 300 ms at a time (the default)
read=confirm      it asks the set for each batch of reads: for clocks that cannot be trusted
replace=time      is fixed when the table is created: a row takes the place of the one with its key and time

Example: stela table set db1.orders sync=interval:100 min_insync=2 --nameservers 10.0.0.1:6527";

/// Whether the word is an option.
pub(crate) fn is(word: &str) -> bool {
    word.split_once('=')
        .is_some_and(|(name, _)| ["ack", "sync", "min_insync", "read", "replace"].contains(&name))
}

/// Parses the options of a new table.
///
/// # Errors
/// The wrong word, and what it should be.
pub(crate) fn read_new(words: &[impl AsRef<str>]) -> Result<Options, String> {
    let words = words.iter().map(AsRef::as_ref);
    let (fixed, others): (Vec<&str>, Vec<&str>) =
        words.partition(|word| word.starts_with("replace="));
    let mut replace = None;
    for word in fixed {
        match word.split_once('=').and_then(|(_, value)| Replace::parse(value)) {
            Some(value) => set(&mut replace, value, word)?,
            None => {
                let want = "replace=nothing or replace=time";
                return Err(format!("'{word}' is wrong: it takes {want}"));
            }
        }
    }
    let options = read(&others)?.apply(Options::default());
    Ok(Options { replace: replace.unwrap_or_default(), ..options })
}

/// Parses changes of options.
///
/// # Errors
/// The wrong word, and what it should be.
pub(crate) fn read(words: &[impl AsRef<str>]) -> Result<OptionChanges, String> {
    let mut read = OptionChanges::default();
    for word in words.iter().map(AsRef::as_ref) {
        let wrong = |want: &str| Err(format!("'{word}' is wrong: it takes {want}"));
        let (name, value) = word.split_once('=').unwrap_or((word, ""));
        match (name, value, value.split_once(':')) {
            ("ack", "all", _) => set(&mut read.ack, Ack::All, word)?,
            ("ack", "leader", _) => set(&mut read.ack, Ack::Leader, word)?,
            ("ack", ..) => return wrong("ack=all or ack=leader"),
            ("sync", "commit", _) => set(&mut read.sync, Sync::Commit, word)?,
            ("sync", _, Some(("interval", ms))) => match ms.parse() {
                Ok(ms @ 1..=60_000) => set(&mut read.sync, Sync::Interval(ms), word)?,
                _ => return wrong("sync=interval:MS with 1 to 60000 ms"),
            },
            ("sync", ..) => return wrong("sync=commit or sync=interval:MS"),
            ("min_insync", number, _) => match number.parse() {
                Ok(number @ 1..) => set(&mut read.min_insync, number, word)?,
                _ => return wrong("min_insync=N with a number of replicas from 1"),
            },
            ("read", "permit", _) => set(&mut read.read, Read::Permit, word)?,
            ("read", "confirm", _) => set(&mut read.read, Read::Confirm, word)?,
            ("read", ..) => return wrong("read=permit or read=confirm"),
            ("replace", ..) => {
                return Err(format!(
                    "'{word}' is not possible here: it is fixed when the table is created, so create another one with \
                     it and import the rows"
                ));
            }
            _ => {
                return wrong(
                    "ack=all|leader, sync=commit|interval:MS, min_insync=N or read=permit|confirm",
                );
            }
        }
    }
    Ok(read)
}

/// The name and the value of each option, as they are parsed.
pub(crate) fn words(options: &Options) -> Vec<(&'static str, String)> {
    let ack = match options.ack {
        Ack::All => "all",
        Ack::Leader => "leader",
    };
    let sync = match options.sync {
        Sync::Commit => "commit".to_owned(),
        Sync::Interval(ms) => format!("interval:{ms}"),
    };
    let read = match options.read {
        Read::Permit => "permit",
        Read::Confirm => "confirm",
    };
    let mut words = vec![
        ("ack", ack.into()),
        ("sync", sync),
        ("min_insync", options.min_insync.to_string()),
        ("read", read.into()),
    ];
    words.extend((options.replace == Replace::Time).then(|| ("replace", "time".into())));
    words
}

/// The table that `stela table show` prints.
pub(crate) fn shown(options: &Options) -> Table {
    let mut table = Table::new(&["option", "value"]);
    for (name, value) in words(options) {
        table.push(vec![
            Cell::text(name),
            value.parse::<u64>().map_or_else(|_| Cell::text(value.clone()), Cell::number),
        ]);
    }
    table
}

fn set<T>(place: &mut Option<T>, value: T, word: &str) -> Result<(), String> {
    match place.replace(value) {
        None => Ok(()),
        Some(_) => Err(format!("'{word}' gives an option twice; give it once")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_change_what_they_name() {
        let words = read(&["sync=interval:100", "min_insync=2", "read=confirm"]).unwrap();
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
        assert_eq!(read(&[""; 0]).unwrap(), OptionChanges::default());
    }

    #[test]
    fn a_new_table_can_replace_rows() {
        let made = read_new(&["min_insync=2", "replace=time"]).unwrap();
        assert_eq!(made, Options { min_insync: 2, replace: Replace::Time, ..Options::default() });
        assert_eq!(read_new(&["replace=nothing"]), Ok(Options::default()));
        for (words, text) in [
            (
                &["replace=key"][..],
                "'replace=key' is wrong: it takes replace=nothing or replace=time",
            ),
            (&["replace=time", "replace=time"], "gives an option twice"),
            (&["replace=time", "x"], "ack=all|leader"),
        ] {
            let error = read_new(words).unwrap_err();
            assert!(error.contains(text), "{words:?}: {error}");
        }
    }

    #[test]
    fn what_is_wrong_is_named() {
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
            let error = read(&[word]).unwrap_err();
            assert!(error.contains(text), "{word}: {error}");
        }
        let twice = read(&["ack=all", "ack=leader"]).unwrap_err();
        assert!(twice.contains("gives an option twice"), "{twice}");
    }
}
