//! Changes an existing table from assignments such as `replicas=3`, for `stela table set` and the shells.

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::{TTL, TTL_MINUTES, TTL_ROWS};
use stela_types::options::{OptionChanges, OptionError};
use stela_types::schema::{Index, Ttl, TtlKind};

/// The changes to a table's options, replica count and TTL.
#[derive(PartialEq, Debug)]
pub(crate) struct TableChanges {
    pub(crate) options: OptionChanges,
    ttl_minutes: Option<u64>,
    ttl_rows: Option<u64>,
    /// The index whose TTL changes, or `None` for all indexes.
    index: Option<String>,
}

impl TableChanges {
    /// Parses assignments of the form `name=value`.
    pub(crate) fn parse(words: &[impl AsRef<str>], index: Option<&str>) -> Result<Self> {
        let mut options = Vec::new();
        let mut ttl_minutes = None;
        let mut ttl_rows = None;
        for word in words.iter().map(AsRef::as_ref) {
            match word.split_once('=') {
                Some((TTL_MINUTES, value)) => set_limit(&mut ttl_minutes, word, value)?,
                Some((TTL_ROWS, value)) => set_limit(&mut ttl_rows, word, value)?,
                Some((TTL, _)) => bail!("'{word}' is wrong: use {TTL_MINUTES}=N or {TTL_ROWS}=N"),
                _ => options.push(word),
            }
        }

        let options = OptionChanges::parse(&options)?;
        let changes = Self { options, ttl_minutes, ttl_rows, index: index.map(str::to_owned) };
        ensure!(
            index.is_none() || changes.changes_ttl(),
            "an index applies only to {TTL_MINUTES} and {TTL_ROWS}: omit it"
        );
        Ok(changes)
    }

    pub(crate) fn changes_ttl(&self) -> bool {
        self.ttl_minutes.is_some() || self.ttl_rows.is_some()
    }

    /// Returns a TTL with the new limits. A limit that is not given keeps its value.
    fn ttl_after(&self, current: Ttl) -> Ttl {
        let abs = self.ttl_minutes.unwrap_or(if current.kind == TtlKind::Latest {
            0
        } else {
            current.abs
        });
        let lat = self.ttl_rows.unwrap_or(if current.kind == TtlKind::Absolute {
            0
        } else {
            current.lat
        });
        if current.kind == TtlKind::AbsAndLat {
            Ttl { abs, lat, ..current }
        } else {
            Ttl::either(abs, lat)
        }
    }

    /// Applies the changes. The TTLs are checked first and set last, because they delete rows.
    pub(crate) async fn apply(&self, client: &Client, db: &str, name: &str) -> Result<(), Refusal> {
        if !self.changes_ttl() {
            return client.admin().change_options(db, name, &self.options).await.map(drop);
        }

        let table = client.table(db, name).await?;
        let indexes = table.schema().live_indexes().map(|(_, index)| index);
        let selected =
            indexes.filter(|index| self.index.as_ref().is_none_or(|name| *name == index.name));
        let changed: Vec<Index> = selected
            .map(|index| Index { ttl: self.ttl_after(index.ttl), ..index.clone() })
            .collect();
        if changed.is_empty() {
            let text = "it has no such index: stela table show lists its indexes";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let mut definition = table.schema().clone();
        definition.indexes.clone_from(&changed);
        definition.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;
        for index in &changed {
            table.check_ttl(index).await?;
        }

        if self.options != OptionChanges::default() {
            client.admin().change_options(db, name, &self.options).await?;
        }
        for index in &changed {
            table.set_ttl(index.ttl, Some(&index.name)).await?;
        }
        Ok(())
    }
}

fn set_limit(limit: &mut Option<u64>, word: &str, value: &str) -> Result<()> {
    let number = value.parse().ok();
    let number = number
        .with_context(|| format!("'{word}' is wrong: it takes a number, or 0 for no limit"))?;
    match limit.replace(number) {
        None => Ok(()),
        Some(_) => Err(OptionError::Duplicate(word.to_owned()).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_that_is_not_given_keeps_its_value() {
        let both = Ttl { kind: TtlKind::AbsAndLat, abs: 5, lat: 7 };
        for (word, before, after) in [
            ("ttl_minutes=9", Ttl::default(), Ttl::either(9, 0)),
            ("ttl_minutes=9", Ttl::either(0, 7), Ttl::either(9, 7)),
            ("ttl_rows=0", Ttl::either(5, 7), Ttl::either(5, 0)),
            ("ttl_rows=2", both, Ttl { lat: 2, ..both }),
        ] {
            assert_eq!(
                TableChanges::parse(&[word], None).unwrap().ttl_after(before),
                after,
                "{word}"
            );
        }
    }

    #[test]
    fn errors_name_the_invalid_assignment() {
        for (words, index, text) in [
            (&["ttl=4"][..], None, "use ttl_minutes=N or ttl_rows=N"),
            (&["ttl_rows=-1"], None, "'ttl_rows=-1' is wrong"),
            (&["ttl_rows=1", "ttl_rows=2"], None, "gives an option twice"),
            (&["replicas=0"], None, "a number of replicas from 1"),
            (&["replicas=2", "replicas=3"], None, "gives an option twice"),
            (&["replicas=2"], Some("card"), "an index applies only to"),
        ] {
            let error = TableChanges::parse(words, index).unwrap_err().to_string();
            assert!(error.contains(text), "{words:?}: {error}");
        }
    }
}
