//! The columns and indexes of a table, as `showschema` of both clients prints them.

use stela_types::schema::{Index, Table as Definition, TtlKind};

use crate::print::{Answer, AnswerPart, Cell, Table};

/// Formats the columns and the indexes as two tables. Deleted indexes are omitted.
pub(crate) fn schema_answer(table: &Definition) -> Answer {
    let mut columns = Table::new(&["#", "Field", "Type", "Null", "Default"]);
    for (number, column) in (1u64..).zip(&table.columns) {
        let null = if column.not_null { "NO" } else { "YES" };
        let kind = column.kind.to_string();
        columns.push(vec![
            Cell::number(number),
            Cell::text(&column.name),
            Cell::text(kind),
            Cell::text(null),
            Cell::none(),
        ]);
    }

    let mut indexes = Table::new(&["#", "name", "keys", "ts", "ttl", "ttl_type", "type"]);
    for (number, (_, index)) in (1u64..).zip(table.live_indexes()) {
        indexes.push(index_cells(number, index));
    }

    let lines = [
        AnswerPart::Ruled(columns),
        AnswerPart::Line(String::new()),
        AnswerPart::Line("#ColumnKey".into()),
        AnswerPart::Ruled(indexes),
    ];
    Answer { parts: lines.into(), ..Answer::default() }
}

/// Formats the schema as `DESC` in OpenMLDB's SQL shell does.
pub(crate) fn desc_answer(table: &Definition) -> Answer {
    let mut answer = schema_answer(table);
    answer.parts.retain(|part| matches!(part, AnswerPart::Ruled(_)));
    let mut options = Table::new(&["compress_type", "storage_mode"]);
    options.push(vec![Cell::text("NoCompress"), Cell::text("Memory")]);
    answer.parts.push(AnswerPart::Ruled(options));
    answer
}

fn index_cells(number: u64, index: &Index) -> Vec<Cell> {
    let keys = if index.columns.is_empty() { index.name.clone() } else { index.columns.join("|") };
    let ttl_type = match index.ttl.kind {
        TtlKind::Absolute => "kAbsoluteTime",
        TtlKind::Latest => "kLatestTime",
        TtlKind::AbsAndLat => "kAbsAndLat",
        TtlKind::AbsOrLat => "kAbsOrLat",
    };

    vec![
        Cell::number(number),
        Cell::text(&index.name),
        Cell::text(keys),
        Cell::text(index.ts.as_deref().unwrap_or("-")),
        Cell::text(index.ttl.to_string()),
        Cell::text(ttl_type),
        Cell::text("kCovering"),
    ]
}
