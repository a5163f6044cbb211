//! Inlines named windows. DataFusion ignores the `w` in `OVER (w ORDER BY x)`, and confuses the windows of a subquery
//! with those of the enclosing query.

use std::collections::HashMap;

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::ast::{
    Ident, NamedWindowDefinition, NamedWindowExpr, WindowSpec, WindowType,
};

use super::copies::CopyBudget;
use crate::dialect::syntax::{contains, is_window_call, normalize};

/// The definitions of one `WINDOW` clause.
#[derive(Default)]
pub struct Windows(HashMap<String, WindowSpec>);

impl Windows {
    pub fn new(definitions: Vec<NamedWindowDefinition>, copies: &mut CopyBudget) -> Result<Self> {
        let mut windows = Self::default();
        for NamedWindowDefinition(name, definition) in definitions {
            // Inlining a window that refers to itself would recurse.
            if contains(&definition, is_window_call) {
                return plan_err!(
                    "window {name} must not contain a window function; use a subquery"
                );
            }

            let window = match definition {
                NamedWindowExpr::NamedWindow(base) => WindowType::NamedWindow(base),
                NamedWindowExpr::WindowSpec(window) => WindowType::WindowSpec(window),
            };
            let window = windows.resolve(window, copies)?;
            if windows.0.insert(normalize(&name), window).is_some() {
                return plan_err!("window {name} is already defined; choose another name");
            }
        }
        Ok(windows)
    }

    /// Returns an equivalent window that refers to no other.
    pub fn resolve(&self, window: WindowType, copies: &mut CopyBudget) -> Result<WindowSpec> {
        let extension = match window {
            WindowType::NamedWindow(name) => return copies.copy(self.get(&name)?),
            WindowType::WindowSpec(extension) => extension,
        };
        let Some(name) = &extension.window_name else { return Ok(extension) };

        let mut base = copies.copy(self.get(name)?)?;
        let is_reordered = !base.order_by.is_empty() && !extension.order_by.is_empty();
        if is_reordered || base.window_frame.is_some() || !extension.partition_by.is_empty() {
            return plan_err!(
                "cannot override the partitions, order or frame of window {name}; define another window"
            );
        }

        base.order_by.extend(extension.order_by);
        base.window_frame = extension.window_frame;
        Ok(base)
    }

    fn get(&self, name: &Ident) -> Result<&WindowSpec> {
        match self.0.get(&normalize(name)) {
            Some(window) => Ok(window),
            None => plan_err!("window {name} does not exist; define it in the WINDOW clause"),
        }
    }
}
