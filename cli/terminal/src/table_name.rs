//! The parser of table names: `table`, `db/table` and `db.table`.
//!
//! No name contains a slash, so `db/table` has one meaning, and `/table` is in the default database. Names may contain
//! dots, so the meaning of `a.b` depends on the tables that exist. Its *candidates* are the table `a.b` (the *literal*
//! meaning) and the table `b` of database `a`.

use anyhow::{Result, bail, ensure};
use stela_client::Client;
use stela_types::code::Code;
use stela_types::schema::limits;

/// The name of a database, which is empty for the default one, and the name of a table in it.
pub type QualifiedName<'a> = (&'a str, &'a str);

/// The databases in which a command looks up a table name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope<'a> {
    /// No database takes precedence, so a name must not match several tables.
    Cluster,
    /// A table of this database that has the entire name takes precedence.
    Preferred(&'a str),
    /// The table must be in this database, which `--db` names.
    Required(&'a str),
}

impl<'a> Scope<'a> {
    /// Returns the scope of a command that has the flag `--db`.
    pub fn of_flag(db: Option<&'a str>) -> Self {
        db.map_or(Self::Preferred(""), Self::Required)
    }

    fn db(self) -> &'a str {
        match self {
            Self::Cluster => "",
            Self::Preferred(db) | Self::Required(db) => db,
        }
    }
}

/// A table name as the user wrote it.
#[derive(Clone, Copy, Debug)]
pub struct TableName<'a> {
    text: &'a str,
    scope: Scope<'a>,
}

impl<'a> TableName<'a> {
    /// Creates a name that is resolved within `scope`.
    pub fn new(text: &'a str, scope: Scope<'a>) -> Self {
        Self { text, scope }
    }

    /// Returns the meaning of the name if its dots are not separators.
    pub fn literal(self) -> QualifiedName<'a> {
        let parts = self.text.split_once('/').filter(|(_, table)| !table.is_empty());
        parts.unwrap_or((self.scope.db(), self.text))
    }

    /// Returns every possible meaning of the name, beginning with the literal one.
    pub fn candidates(self) -> Vec<QualifiedName<'a>> {
        let mut candidates = vec![self.literal()];
        if !self.text.contains('/') {
            let dots = self.text.match_indices('.');
            let splits = dots.map(|(dot, _)| (&self.text[..dot], &self.text[dot + 1..]));
            candidates.extend(splits.filter(|(db, table)| {
                db.len() <= limits::NAME && (1..=limits::NAME).contains(&table.len())
            }));
        }
        candidates
    }

    /// Returns whether the meaning of the name depends on the tables that exist.
    pub fn needs_lookup(self) -> bool {
        self.candidates().len() > 1
    }

    /// Selects the candidate that exists. Without one, returns the name that the caller should report as missing.
    ///
    /// # Errors
    /// Fails if the name matches several tables, or contradicts `--db`.
    pub fn select(self, exists: impl Fn(QualifiedName<'a>) -> bool) -> Result<QualifiedName<'a>> {
        let text = self.text;
        let candidates = self.candidates();
        let existing: Vec<_> = candidates.iter().copied().filter(|name| exists(*name)).collect();
        let preferred =
            existing.iter().find(|(db, _)| self.scope != Scope::Cluster && *db == self.scope.db());

        let (db, table) = match (preferred, &existing[..]) {
            (Some(name), _) | (None, [name]) => *name,
            (None, []) if self.scope == Scope::Cluster => {
                // The second candidate is the first one that splits the name at a dot.
                candidates.get(1).copied().unwrap_or(self.literal())
            }
            (None, []) => self.literal(),
            (None, [.., (db, table)]) => bail!(
                "{text} stands for several tables: separate database and table by a slash, as in {db}/{table}"
            ),
        };

        if let Scope::Required(required) = self.scope {
            ensure!(
                db == required,
                "table {text} is in database '{db}', but --db names '{required}': omit --db, or correct it"
            );
        }
        Ok((db, table))
    }

    /// Selects the name of a new table. A dot is a separator if it follows the name of one of `databases`.
    ///
    /// # Errors
    /// Fails in the same cases as [`select`](Self::select).
    pub fn select_new(self, databases: &[String]) -> Result<QualifiedName<'a>> {
        self.select(|(db, table)| {
            let is_database =
                self.scope == Scope::Required(db) || databases.iter().any(|name| name == db);
            let is_split = table != self.text;
            is_database && is_split
        })
    }

    /// Returns the candidates that exist in the cluster, or none if the name needs no lookup.
    ///
    /// # Errors
    /// Fails if no nameserver responds.
    pub async fn look_up(self, client: &Client) -> Result<Vec<QualifiedName<'a>>> {
        let mut existing = Vec::new();
        if !self.needs_lookup() {
            return Ok(existing);
        }

        // `forbidden` is the first candidate that splits the name at a dot and that the user may not read.
        let mut forbidden = None;
        for (db, table) in self.candidates() {
            match client.table(db, table).await {
                Ok(_) => existing.push((db, table)),
                Err(error) => match error.code {
                    Code::NotAllowed if table != self.text => {
                        forbidden = forbidden.or(Some((db, table)))
                    }
                    Code::NotAllowed | Code::TableNotFound | Code::DatabaseNotFound => {}
                    _ => bail!("{}: {}", self.text, error.text),
                },
            }
        }

        // A table that the user cannot read may exist. The caller's request for it reports the missing permission.
        if existing.is_empty() && self.scope.db().is_empty() {
            existing.extend(forbidden);
        }
        Ok(existing)
    }

    /// Selects among the tables of a cluster.
    ///
    /// # Errors
    /// Fails in the same cases as [`look_up`](Self::look_up) and [`select`](Self::select).
    pub async fn resolve(self, client: &Client) -> Result<QualifiedName<'a>> {
        let existing = self.look_up(client).await?;
        self.select(|name| existing.contains(&name))
    }
}

#[cfg(test)]
mod tests {
    use super::Scope::{Cluster, Preferred, Required};
    use super::*;

    fn select<'a>(text: &'a str, scope: Scope<'a>) -> Result<QualifiedName<'a>> {
        let tables =
            [("shop", "t"), ("", "a.b"), ("a", "b"), ("shop", "a.b"), ("x.y", "z"), ("x", "y.z")];
        TableName::new(text, scope).select(|name| tables.contains(&name))
    }

    #[test]
    fn both_separators_work_in_every_scope() {
        for scope in [Cluster, Preferred(""), Preferred("a"), Required("shop")] {
            for (text, table) in
                [("shop/t", "t"), ("shop.t", "t"), ("shop.a.b", "a.b"), ("shop/a.b", "a.b")]
            {
                assert_eq!(select(text, scope).unwrap(), ("shop", table), "{text} in {scope:?}");
            }
        }
    }

    #[test]
    fn an_existing_name_with_a_dot_takes_precedence() {
        assert_eq!(select("a.b", Preferred("")).unwrap(), ("", "a.b"));
        assert_eq!(select("a.b", Required("shop")).unwrap(), ("shop", "a.b"));
        assert_eq!(select("/a.b", Cluster).unwrap(), ("", "a.b"));
    }

    #[test]
    fn a_trailing_separator_never_selects_all_tables() {
        for text in ["shop/", "shop."] {
            assert_eq!(select(text, Cluster).unwrap(), ("", text));
        }
    }

    #[test]
    fn ambiguous_and_contradictory_names_are_errors() {
        for (text, scope, cause) in [
            ("a.b", Cluster, "several tables"),
            ("x.y.z", Preferred(""), "several tables"),
            ("shop/t", Required("a"), "--db names 'a'"),
            ("shop.t", Required("a"), "--db names 'a'"),
        ] {
            assert!(select(text, scope).unwrap_err().to_string().contains(cause), "{text}");
        }
    }

    #[test]
    fn new_names_are_split_after_a_database() {
        let databases = ["shop".to_owned(), "x.y".to_owned()];
        let select = |text, scope| TableName::new(text, scope).select_new(&databases).ok();
        assert_eq!(select("x.y.z", Cluster), Some(("x.y", "z")));
        assert_eq!(select("typo.t", Cluster), Some(("typo", "t")));
        assert_eq!(select("cpu.load", Required("shop")), Some(("shop", "cpu.load")));
        assert_eq!(select("shop.t", Required("shop")), Some(("shop", "t")));
        assert_eq!(select("shop.t", Required("other")), None);
    }
}
