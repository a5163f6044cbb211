//! Translates PostgreSQL's dialect into what DataFusion can plan.
//!
//! [`names`] and [`mod@rewrite`] apply to every query and preserve its meaning. [`introspection`] applies only to
//! queries that read nothing but system tables. The rewrites of `datafusion-pg-catalog` are not used, because they
//! replace subqueries with `NULL` or limit them to one row. [`membership`], [`correlation`], [`empty_subqueries`],
//! [`common_columns`], [`dependencies`], [`properties`] and [`unsupported`] correct or reject queries for which
//! DataFusion returns wrong rows, and [`times`] corrects dates, timestamps and intervals. [`literals`], [`coalesce`]
//! and [`strings`] give quoted constants their types and values. [`numbers`] computes as PostgreSQL's types do, and
//! [`text_casts`], [`regex`] and [`arrays`] apply its formats, patterns and subscripts.

mod arrays;
mod coalesce;
mod common_columns;
mod correlation;
mod dependencies;
mod empty_subqueries;
mod introspection;
mod literals;
mod membership;
mod names;
mod numbers;
mod properties;
mod references;
mod regex;
mod rewrite;
mod strings;
mod syntax;
mod text_casts;
mod time_zone;
pub mod times;
mod unsupported;

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::Result;
use datafusion::execution::SessionStateBuilder;
use datafusion::logical_expr::ScalarUDF;
use datafusion::logical_expr::planner::TypePlanner;
use datafusion::sql::sqlparser::ast::{self, ExactNumberInfo};
use datafusion_pg_catalog::pg_catalog::oid_type_planner::PgOidTypePlanner;
use datafusion_pg_catalog::pg_catalog::{array_bounds_udf, format_type, quote_ident_udf};

pub use self::common_columns::{CommonColumnsFirst, check_common_types};
pub use self::correlation::check_subqueries;
pub use self::dependencies::WithoutDependencies;
pub use self::introspection::Introspection;
pub use self::names::ColumnNames;
pub use self::numbers::{Kind, mark_doubles};
pub use self::references::{calls_function, table_references};
pub use self::rewrite::rewrite;
use crate::rules::{self, Correction, Pass};
use crate::values::numeric;

/// The version of PostgreSQL by which clients choose their catalog queries.
pub const SERVER_VERSION: &str = "15.0";
/// [`SERVER_VERSION`] in the format of the setting `server_version_num`.
pub const SERVER_VERSION_NUM: &str = "150000";

/// The corrections of expressions whose types are coerced.
const CORRECTIONS: [Correction; 5] = [
    arrays::correct,
    numbers::correct_cast,
    regex::translate_pattern,
    strings::correct,
    text_casts::correct,
];

/// Adds the functions and rules that do not depend on the session.
pub fn configure(mut builder: SessionStateBuilder) -> SessionStateBuilder {
    let functions = [
        array_bounds_udf::create_array_lower_udf(),
        array_bounds_udf::create_array_upper_udf(),
        format_type::create_format_type_udf(),
        quote_ident_udf::create_parse_ident_udf(),
        ScalarUDF::from(time_zone::AtTimeZone::new()),
        ScalarUDF::from(coalesce::Coalesce::default()),
    ];
    times::register(&mut builder);
    builder
        .scalar_functions()
        .get_or_insert_default()
        .extend(functions.map(Arc::new).into_iter().chain(regex::functions()));
    builder.expr_planners().get_or_insert_default().push(Arc::new(literals::CompareBooleans));

    dependencies::register(builder.optimizer().get_or_insert_default());
    let physical = builder.physical_optimizers().get_or_insert_default();
    physical.rules.insert(0, Arc::new(properties::HideProperties));

    let analyzer = &mut builder.analyzer().get_or_insert_default().rules;
    analyzer.insert(0, Arc::new(Pass("type_literals", literals::type_literals)));
    analyzer.insert(1, Arc::new(Pass("apply_kinds", numbers::apply_kinds)));
    analyzer.insert(2, Arc::new(Pass("allow_nulls", empty_subqueries::allow_nulls)));

    let values = Pass("correct_values", |plan, config| rules::correct(plan, config, &CORRECTIONS));
    builder
        .with_analyzer_rule(Arc::new(values))
        .with_analyzer_rule(Arc::new(Pass("respect_nulls", membership::respect_nulls)))
}

/// Resolves the type names that DataFusion lacks or understands differently.
#[derive(Debug)]
pub struct PostgresTypes;

impl TypePlanner for PostgresTypes {
    fn plan_type_field(&self, sql_type: &ast::DataType) -> Result<Option<FieldRef>> {
        let data_type = match sql_type {
            ast::DataType::Float(ExactNumberInfo::None | ExactNumberInfo::Precision(25..)) => {
                DataType::Float64
            }
            ast::DataType::Numeric(ExactNumberInfo::None)
            | ast::DataType::Decimal(ExactNumberInfo::None) => numeric::UNCONSTRAINED,
            ast::DataType::CharacterVarying(None) => DataType::Utf8,
            ast::DataType::Custom(name, _)
                if matches!(syntax::builtin_name(name).as_str(), "name" | "bpchar" | "char") =>
            {
                DataType::Utf8
            }
            _ => return PgOidTypePlanner.plan_type_field(sql_type),
        };
        Ok(Some(Arc::new(Field::new("", data_type, true))))
    }
}
