//! The report as one page, without scripts or external files. All text from the cluster is escaped.

use std::time::Duration;

use chrono::DateTime;
use stela_types::drill::Verdict;

use super::{COLUMNS, Report, chart};

const STYLE: &str = include_str!("report.css");

pub(super) fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;")
}

pub(super) fn page(report: &Report) -> String {
    let (class, sign) = match report.verdict {
        Verdict::Passed => ("passed", "✓"),
        Verdict::Failed => ("failed", "✕"),
        Verdict::CouldNotRun => ("unknown", "?"),
    };
    let title = escape(&format!("Drill {} {}", report.scenario, report.verdict.phrase()));

    let mut body = format!(
        "<header class=\"{class}\"><span aria-hidden=\"true\">{sign}</span><div><h1>{title}</h1><p>{}</p></div></header>\n\
         <p class=\"facts\">{}</p>\n",
        escape(&report.summary()),
        escape(&facts(report)),
    );
    if let Some(error) = &report.cleanup_error {
        body += &section("The cleanup is incomplete", &format!("<p>{}</p>", escape(error)));
    }
    if !report.writes.is_empty() {
        body += &section("Latency and errors", &chart::draw(report));
    }
    if !report.steps.is_empty() {
        body += &section("Steps", &steps(report));
        body += &section("What happened", &history(report));
    }

    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n{body}</body>\n</html>\n"
    )
}

fn section(title: &str, content: &str) -> String {
    format!("<section><h2>{title}</h2>\n{content}</section>\n")
}

/// Returns the time, the cluster and the table of the drill.
fn facts(report: &Report) -> String {
    let time = i64::try_from(report.time).ok().and_then(DateTime::from_timestamp_millis);
    let mut facts: Vec<String> =
        time.iter().map(|it| it.format("%Y-%m-%d %H:%M:%S UTC").to_string()).collect();
    if !report.cluster.is_empty() {
        facts.push(format!("cluster {}", report.cluster));
    }
    facts.extend(report.table.iter().map(|table| format!("table {table}")));
    facts.join(" · ")
}

/// Formats a table. Each row has a CSS class.
fn table(class: &str, header: &[&str], rows: &[(&str, Vec<String>)]) -> String {
    let mut html = format!("<div class=\"scroll\"><table class=\"{class}\">\n<tr>");
    for title in header {
        html += &format!("<th scope=\"col\">{title}</th>");
    }
    html += "</tr>\n";

    for (class, cells) in rows {
        let cells: Vec<String> =
            cells.iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect();
        html += &format!("<tr class=\"{class}\">{}</tr>\n", cells.concat());
    }
    html + "</table></div>\n"
}

fn steps(report: &Report) -> String {
    let mut rows = Vec::new();
    for (step, number) in report.steps.iter().zip(1..) {
        let mut cells = step.cells();
        cells[0] =
            format!("{number}. {}{}", cells[0], if step.passed { "" } else { " (did not pass)" });
        rows.push((if step.passed { "" } else { "bad" }, cells));
    }

    table("steps", &COLUMNS, &rows)
        + "<p class=\"facts\">A pause is the longest time in which one partition completed no request. The recovery \
           lasts from the start of the servers, or from the operator's command, until every replica is in sync.</p>\n"
}

/// Merges the drill's actions with the events of the timeline.
fn history(report: &Report) -> String {
    let mut entries: Vec<(Duration, &'static str, &str, String, &str)> = Vec::new();
    for action in &report.actions {
        entries.push((action.time, "action", "drill", action.text.clone(), ""));
    }
    for event in &report.events {
        let class = if event.level == "warning" { "warning" } else { "" };
        let text = format!("{}: {}", event.subject, event.text);
        entries.push((event.time, class, &event.kind, text, &event.reason));
    }
    entries.sort_by_key(|(time, ..)| *time);

    let row = |(time, class, kind, text, reason): (Duration, &'static str, &str, String, &str)| {
        (
            class,
            vec![format!("{:.1} s", time.as_secs_f64()), kind.to_owned(), text, reason.to_owned()],
        )
    };
    let rows: Vec<(&str, Vec<String>)> = entries.into_iter().map(row).collect();
    table("history", &["time", "kind", "event", "reason"], &rows)
}
