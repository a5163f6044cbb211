//! Changes an existing table from assignments such as `replicas=3`, for `stela table set` and the shells.

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;
use stela_types::code::Refusal;
use stela_types::defaults::{TTL, TTL_MINUTES, TTL_ROWS};
use stela_types::options::{OptionChanges, OptionError};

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

    /// Applies the changes. The TTLs are checked first and set last, because they delete rows.
    pub(crate) async fn apply(&self, client: &Client, db: &str, name: &str) -> Result<(), Refusal> {
        if !self.changes_ttl() {
            return client.admin().change_options(db, name, &self.options).await.map(drop);
        }

        let table = client.table(db, name).await?;
        let changed = table
            .indexes_with_ttl_limits(self.ttl_minutes, self.ttl_rows, self.index.as_deref())
            .await?;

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
