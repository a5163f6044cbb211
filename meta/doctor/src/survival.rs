//! States which failures the tables and the nameservers' quorum survive right now.
//!
//! **Invariants**: a statement never affects the exit status. Tables that survive the same failure share a statement,
//! so there are at most five.

use std::collections::BTreeMap;

use stela_types::survival::Survival;

use crate::facts::Facts;
use crate::findings::quorum::has_impaired_voter;
use crate::findings::summarize;
use crate::names::table_name;

/// The anchors of the statements in `docs/reference/findings.md`.
pub(crate) const TABLE_ROW: &str = "table-survival";
pub(crate) const QUORUM_ROW: &str = "quorum-survival";

/// A statement about some tables or about the quorum.
pub struct Statement {
    /// The anchor of the statement's row in the manual.
    pub row: &'static str,
    /// The largest failure that is survived, or `None` if it is unknown.
    pub survives: Option<Survival>,
    /// The statement.
    pub text: String,
    /// The definition of surviving.
    pub meaning: &'static str,
}

/// Returns the statements, beginning with the most vulnerable tables. A nameserver of an older release yields none.
pub fn statements(facts: &Facts) -> Vec<Statement> {
    let of_tables = |survives, text| Statement {
        row: TABLE_ROW,
        survives,
        text,
        meaning: "A table survives a failure if each of its partitions keeps an in-sync replica.",
    };

    let Some(placement) = &facts.placement else {
        // Without a leader, a finding already reports the cause.
        let error = facts.placement_error.iter().filter(|_| facts.leader_error.is_none());
        let unknown =
            |error| of_tables(None, format!("What the tables survive is unknown: {error}"));
        return error.map(unknown).collect();
    };

    let mut groups: BTreeMap<Survival, Vec<String>> = BTreeMap::new();
    for table in &placement.tables {
        groups.entry(table.survives().into()).or_default().push(table_name(&table.db, &table.name));
    }
    let tables = groups.into_iter().map(|(survives, names)| {
        let text =
            summarize(&names, "table survives", "tables survive", &survives.describe("tablet"));
        of_tables(Some(survives), text)
    });

    let survives = Survival::from(placement.quorum_survives());
    let quorum = Statement {
        row: QUORUM_ROW,
        survives: Some(survives),
        text: format!("The nameservers' quorum survives {}.", survives.describe("nameserver")),
        meaning: "The quorum survives a failure if a majority of the voters remains.",
    };
    tables.chain((!has_impaired_voter(facts)).then_some(quorum)).collect()
}
