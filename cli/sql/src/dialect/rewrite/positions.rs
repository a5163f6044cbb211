//! Resolves the column positions in `DISTINCT ON (1)` and `ROLLUP (1)`, which DataFusion takes for constants.

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{
    Distinct, Expr, GroupByExpr, Select, SelectItem, Value, ValueWithSpan,
};

use super::copies::CopyBudget;

pub fn resolve(select: &mut Select, copies: &mut CopyBudget) -> Result<()> {
    let columns = select.projection.iter().map_while(|item| match item {
        SelectItem::UnnamedExpr(expr) => Some((expr, None)),
        SelectItem::ExprWithAlias { expr, alias } => Some((expr, Some(alias))),
        _ => None,
    });

    let mut resolve_key = |key: &mut Expr, prefers_alias: bool| {
        let Expr::Value(ValueWithSpan { value: Value::Number(position, _), .. }) = key else {
            return Ok(());
        };
        let index = position.parse::<usize>().ok().and_then(|position| position.checked_sub(1));
        *key = match index.and_then(|index| columns.clone().nth(index)) {
            Some((_, Some(alias))) if prefers_alias => Expr::Identifier(copies.copy(alias)?),
            Some((expr, _)) => copies.copy(expr)?,
            None => {
                return plan_err!(
                    "position {position} must be in the select list, before any *; name the column"
                );
            }
        };
        Ok(())
    };

    if let Some(Distinct::On(keys)) = &mut select.distinct {
        keys.iter_mut().try_for_each(|key| resolve_key(key, true))?;
    }

    let GroupByExpr::Expressions(groups, _) = &mut select.group_by else { return Ok(()) };
    for group in groups {
        if let Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets) = group {
            sets.iter_mut().flatten().try_for_each(|key| resolve_key(key, false))?;
        }
    }
    Ok(())
}
