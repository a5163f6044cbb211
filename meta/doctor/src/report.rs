//! Formats the doctor's report as text.

use stela_common::escape::escaped;
use stela_types::plural::pluralize;
use stela_types::units::count;

use crate::facts::Facts;
use crate::findings::Finding;
use crate::health::{Health, RootCause};
use crate::survival::statements;

/// The manual page that contains the table of findings.
const MANUAL_PAGE: &str = "docs/reference/findings.md";
/// The headline for a cluster whose only problems are advice.
pub const HEALTHY_WITH_ADVICE: &str = "The cluster is healthy. Its warnings are only advice.";

/// Formats the report as text.
#[must_use]
pub fn text(health: &Health, facts: &Facts) -> String {
    let mut text = match health.problems().count() {
        0 => format!("{}\n", healthy_summary(facts)),
        1 => format!("1 finding at {}:\n", server_count(facts)),
        more => format!("{more} findings at {}:\n", server_count(facts)),
    };
    if health.incidents().next().is_none() && health.advice().next().is_some() {
        text.insert_str(0, &format!("{HEALTHY_WITH_ADVICE}\n"));
    }
    if let Some(primary) = &facts.standby_of {
        text += &format!("This cluster is a STANDBY of {}.\n", escaped(primary));
    }

    // The causes are sorted, so the advice follows the incidents.
    let incidents = health.incidents().count();
    for (position, cause) in health.causes.iter().enumerate() {
        if incidents > 0 && position == incidents && cause.is_advice() {
            text += "\nThe following warnings are only advice.\n";
        }
        text += &format!("\n{}", format_cause(cause));
    }
    match format_statements(facts).as_str() {
        "" => text,
        lines => format!("{text}\n{lines}"),
    }
}

/// Formats the statements of survival, one per line.
#[must_use]
pub fn format_statements(facts: &Facts) -> String {
    statements(facts).iter().map(|statement| escaped(&statement.text).into_owned() + "\n").collect()
}

/// Returns the first line of the report of a healthy cluster.
#[must_use]
pub fn healthy_summary(facts: &Facts) -> String {
    // Released scripts match the plural for a single table too.
    format!("All is well: {}, {} tables.", server_count(facts), facts.tables.len())
}

fn server_count(facts: &Facts) -> String {
    pluralize(
        count((facts.servers.len() + facts.running_offline.len()) as u64),
        "server",
        "servers",
    )
}

/// Formats a root cause as text, with its consequences beneath it. Each level is that of the finding's JSON row, so a
/// consequence that is more severe than its cause states its own.
#[must_use]
pub fn format_cause(cause: &RootCause) -> String {
    let Finding { row, level, title, impact, remedy, commands, .. } = &cause.finding;
    // The escaped strings can contain user-chosen names and server messages.
    let mut text = format!("{}: {}\n  {impact}\n", level.name(), escaped(title));
    for (consequence, description) in cause.consequences.iter().zip(cause.describe_consequences()) {
        let description = escaped(&description);
        if consequence.level < *level {
            text += &format!("  It causes:\n{}: {description}\n", consequence.level.name());
        } else {
            text += &format!("  * {description}\n");
        }
    }

    text += &format!("  -> {}\n", escaped(remedy));
    for command in commands {
        text += &format!("     {}\n", escaped(command));
    }
    text + &format!("     ({MANUAL_PAGE}#{row})\n")
}
