//! PostgreSQL's built-in types and keywords, from the copy of its catalog in `datafusion-pg-catalog`.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::AsArray;
use datafusion::arrow::datatypes::Int32Type;
use datafusion::catalog::TableProvider;
use datafusion::common::Result;
use datafusion_pg_catalog::pg_catalog::PgCatalogStaticTables;

/// The catalog of an empty PostgreSQL database.
pub static POSTGRES_CATALOG: LazyLock<Arc<PgCatalogStaticTables>> = LazyLock::new(|| {
    Arc::new(PgCatalogStaticTables::try_new().expect("the embedded catalog is valid"))
});

static RESERVED_WORDS: LazyLock<HashSet<&str>> = LazyLock::new(|| {
    let batches = POSTGRES_CATALOG.pg_get_keywords.data().iter();
    let keywords = batches.flat_map(|batch| {
        batch["word"].as_string::<i32>().iter().zip(batch["catcode"].as_string::<i32>())
    });
    keywords.filter(|(_, category)| *category != Some("U")).filter_map(|(word, _)| word).collect()
});

/// Returns the result of `pg_get_keywords()`.
pub fn keywords() -> Result<Arc<dyn TableProvider>> {
    Ok(POSTGRES_CATALOG.pg_get_keywords.try_into_memtable()?)
}

/// Quotes a name if SQL requires it.
pub fn quote_identifier(name: &str) -> String {
    let is_plain = matches!(name.bytes().next(), Some(b'a'..=b'z' | b'_'))
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
        && !RESERVED_WORDS.contains(name);
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

/// Returns the OID of the type with this name.
pub fn type_oid(name: &str) -> Option<i32> {
    let name = name.to_ascii_lowercase();
    let internal_name = match name.trim_start_matches("pg_catalog.").trim_matches('"') {
        "boolean" => "bool",
        "smallint" => "int2",
        "int" | "integer" => "int4",
        "bigint" => "int8",
        "real" => "float4",
        "double precision" => "float8",
        "character varying" => "varchar",
        "timestamp with time zone" => "timestamptz",
        "timestamp without time zone" => "timestamp",
        other => other,
    };

    POSTGRES_CATALOG.pg_type.data().iter().find_map(|batch| {
        let row = batch["typname"]
            .as_string::<i32>()
            .iter()
            .position(|name| name == Some(internal_name))?;
        Some(batch["oid"].as_primitive::<Int32Type>().value(row))
    })
}
