//! Changes the TTLs, columns and indexes of a table.
//!
//! Invariants: a change is made on a copy, which replaces the definition only if it is valid. Columns and indexes are
//! only appended, so their positions never change.

use stela_types::code::{Code, Refusal};
use stela_types::schema::TTL_HISTORY_LEVEL;
use stela_types::schema::{Added, Column, Index, Table, Ttl, WIDE_TABLES_LEVEL};

use super::{Outcome, Step};
use crate::order::{Alter, TableRef};
use crate::reply::Reply;

impl Step<'_> {
    /// Changes a table definition. Tablets receive it with their next update, and clients with their next lookup.
    pub(super) fn alter(&mut self, table: &TableRef, change: &Alter) -> Outcome {
        let mut table = self.table_of(table)?.clone();
        match change {
            Alter::Ttl { ttl, index } => self.set_ttl(&mut table, *ttl, index)?,
            Alter::AddColumn(column) => self.add_column(&mut table, column)?,
            Alter::AddColumns(columns, sources) => {
                let first = table.columns.len();
                if table.add_missing_columns(columns, self.state.level)?.is_empty() {
                    return Ok(Reply::Done);
                }
                table.record_sources(first, sources);
            }
            Alter::AddIndex(index) => self.add_index(&mut table, index)?,
            Alter::DeleteIndex(name) => delete_index(&mut table, name)?,
        }

        table.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;
        let tid = table.tid;
        let needs_backfill = matches!(change, Alter::AddIndex(_)) && table.filling().is_some();
        self.redefine(table);
        if needs_backfill {
            self.start_backfill(tid);
        }
        Ok(Reply::Done)
    }

    /// Sets the TTL of one index, or of all indexes if `index_name` is empty.
    fn set_ttl(&self, table: &mut Table, ttl: Ttl, index_name: &str) -> Result<(), Refusal> {
        let is_selected = |index: &Index| index_name.is_empty() || index.name == index_name;
        if !table.indexes.iter().any(is_selected) {
            return Err(Code::IndexNotFound.into());
        }

        let mut has_changed = false;
        for index in table.indexes.iter_mut().filter(|index| is_selected(index)) {
            has_changed |= std::mem::replace(&mut index.ttl, ttl) != ttl;
        }

        let is_replicated =
            table.stream.is_some() && self.state.level >= stela_standby::REPAIR_LEVEL;
        if is_replicated || (has_changed && self.state.level >= TTL_HISTORY_LEVEL) {
            table.ttl_changed = self.now;
        }
        Ok(())
    }

    fn add_column(&self, table: &mut Table, column: &Column) -> Result<(), Refusal> {
        if table.column(&column.name).is_some() {
            return Err(Code::ColumnExists.into());
        }

        // Replies are part of the state, so released levels keep the text of this one.
        let is_full = table.columns.len() >= table.max_columns(self.state.level);
        if is_full && self.state.level < WIDE_TABLES_LEVEL {
            return Err(Code::TooManyColumns.into());
        }

        table.add_missing_columns(std::slice::from_ref(column), self.state.level)?;
        Ok(())
    }

    fn add_index(&self, table: &mut Table, index: &Index) -> Result<(), Refusal> {
        if table.index(&index.name).is_some() {
            return Err(Code::IndexExists.into());
        }
        if table.filling().is_some() {
            return Err(Code::OpExists.into());
        }
        self.state.check_not_splitting(table)?;

        // Without a schema, the new index keys of existing rows are unknown.
        let added = Added { version: table.version() + 1, filling: table.has_schema() };
        let mut index = Index { added, escaped: self.uses_escaped_keys(index), ..index.clone() };

        // The new index can use the request's timestamp only if another index does.
        let needs_ts_column = table.live_indexes().all(|(_, other)| other.ts.is_some());
        if index.ts.is_none() && needs_ts_column {
            index.ts = table.first_index().and_then(|position| table.indexes[position].ts.clone());
        }

        // Append at a position that was never used, so that a server with the old definition does not mistake
        // the new index's rows for those of another index.
        table.indexes.push(index);
        table.share_time_units();
        self.state.check_split_size(table)
    }
}

/// Marks an index as deleted. It keeps its position.
fn delete_index(table: &mut Table, name: &str) -> Result<(), Refusal> {
    let Some(position) = table.index(name) else {
        return Err(Refusal::new(Code::IndexNotFound, "index doesn't exist!"));
    };
    if position == 0 {
        return Err(Code::IndexIsNeeded.into());
    }
    // Another index may currently be backfilled from this one.
    if table.filling().is_some_and(|(filling, _)| filling != position) {
        return Err(Code::IndexFilling.into());
    }

    table.indexes[position].deleted = true;
    Ok(())
}
