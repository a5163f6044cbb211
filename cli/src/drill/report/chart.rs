//! Draws latency and errors over time as SVG, with the steps, the faults and the timeline's events.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Report;
use super::html::escape;
use crate::drill::load::ledger::{INTERVAL, Interval};

const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 410.0;
/// The horizontal extent of the plots.
const LEFT: f64 = 64.0;
const RIGHT: f64 = 985.0;
/// The vertical extent of the two plots, and the height of the row of events.
const LATENCY_TOP: f64 = 34.0;
const LATENCY_BOTTOM: f64 = 264.0;
const ERRORS_TOP: f64 = 288.0;
const ERRORS_BOTTOM: f64 = 344.0;
const EVENTS_Y: f64 = 368.0;
/// The number of points of a line. In a longer drill, each point stands for several intervals.
const MAX_POINTS: usize = 900;

const LEGEND: &str = "<p class=\"legend\">\
    <span><b style=\"color: var(--writes)\">━</b> slowest write</span> \
    <span><b style=\"color: var(--reads)\">━</b> slowest read</span> \
    <span><b style=\"color: var(--bad)\">▼</b> stop or kill</span> \
    <span><b style=\"color: var(--good)\">▲</b> start</span> \
    <span>● event</span> \
    <span><b style=\"color: var(--warning)\">◆</b> warning</span></p>\n";

/// Maps times and latencies to coordinates.
struct Axes {
    seconds: f64,
    /// The latency at the top of the logarithmic axis is this power of ten, in seconds.
    max_power: i32,
}

/// The latency at the bottom of the axis is 0.1 ms.
const MIN_POWER: i32 = -4;

impl Axes {
    fn x(&self, time: Duration) -> f64 {
        LEFT + (time.as_secs_f64() / self.seconds).min(1.0) * (RIGHT - LEFT)
    }

    fn y(&self, latency_secs: f64) -> f64 {
        let share =
            (latency_secs.log10() - f64::from(MIN_POWER)) / f64::from(self.max_power - MIN_POWER);
        LATENCY_BOTTOM - share.max(0.0) * (LATENCY_BOTTOM - LATENCY_TOP)
    }
}

pub(super) fn draw(report: &Report) -> String {
    let intervals = report.writes.len().max(report.reads.len());
    let last_step = report.steps.last().map_or(Duration::ZERO, |step| step.end);
    let duration = INTERVAL.mul_f64(intervals as f64).max(last_step);
    let slowest = report.writes.iter().chain(&report.reads).filter_map(|it| it.max_latency).max();
    let max_power = slowest.unwrap_or_default().as_secs_f64().max(1.0).log10().ceil() as i32;
    let axes = Axes { seconds: duration.as_secs_f64(), max_power };

    let group = intervals.div_ceil(MAX_POINTS).max(1);
    let writes = merge(&report.writes, group);
    let reads = merge(&report.reads, group);
    let parts = [
        steps(report, &axes),
        grid(&axes),
        errors(&writes, &reads, &axes),
        line("reads", &reads, &axes),
        line("writes", &writes, &axes),
        markers(report, &axes),
    ];
    format!(
        "<div class=\"scroll\"><svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" \
         aria-label=\"Latency and failed requests over time\">\n{}</svg></div>\n{LEGEND}",
        parts.concat()
    )
}

/// Merges each `group` consecutive intervals, and returns them with the times of their middles.
fn merge(history: &[Interval], group: usize) -> Vec<(Duration, Interval)> {
    let merged = history.chunks(group).enumerate().map(|(index, chunk)| {
        let max_latency = chunk.iter().filter_map(|interval| interval.max_latency).max();
        let errors = chunk.iter().map(|interval| interval.errors).sum();
        (INTERVAL.mul_f64((index as f64 + 0.5) * group as f64), Interval { max_latency, errors })
    });
    merged.collect()
}

fn label(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>\n")
}

/// Shades the period of each step, and numbers it if there is room.
fn steps(report: &Report, axes: &Axes) -> String {
    let mut svg = String::new();
    for (step, number) in report.steps.iter().zip(1..) {
        let left = axes.x(step.start);
        let width = axes.x(step.end) - left;
        svg += &format!(
            "<rect class=\"band\" x=\"{left:.1}\" y=\"{LATENCY_TOP}\" width=\"{width:.1}\" height=\"{}\">\
             <title>{number}. {}</title></rect>\n",
            ERRORS_BOTTOM - LATENCY_TOP,
            escape(&step.step)
        );
        if width >= 16.0 {
            let text = if width >= 50.0 { format!("step {number}") } else { number.to_string() };
            svg += &label(left + width / 2.0, LATENCY_TOP - 20.0, "middle", &text);
        }
    }
    svg
}

fn grid(axes: &Axes) -> String {
    let mut svg = String::new();
    for power in MIN_POWER..=axes.max_power {
        let seconds = 10_f64.powi(power);
        let text = if power < 0 {
            format!("{} ms", 10_f64.powi(power + 3))
        } else {
            format!("{seconds} s")
        };
        let y = axes.y(seconds);
        svg += &format!("<path class=\"grid\" d=\"M{LEFT} {y:.1}H{RIGHT}\"/>");
        svg += &label(LEFT - 8.0, y + 4.0, "end", &text);
    }
    svg += &format!("<path class=\"grid\" d=\"M{LEFT} {ERRORS_BOTTOM}H{RIGHT}\"/>");
    svg += &label(LEFT - 8.0, ERRORS_BOTTOM - 2.0, "end", "errors");
    svg += &label(LEFT - 8.0, EVENTS_Y + 4.0, "end", "events");

    // The ticks are 1, 2 or 5 times a power of ten apart.
    let magnitude = 10_f64.powf((axes.seconds / 10.0).max(1.0).log10().floor());
    let mut spacings = [1.0, 2.0, 5.0, 10.0].into_iter().map(|factor| factor * magnitude);
    let spacing = spacings.find(|spacing| axes.seconds / spacing <= 12.0).unwrap_or(axes.seconds);
    for tick in 0..=(axes.seconds / spacing) as u32 {
        let seconds = f64::from(tick) * spacing;
        svg += &label(
            axes.x(Duration::from_secs_f64(seconds)),
            HEIGHT - 10.0,
            "middle",
            &format!("{seconds} s"),
        );
    }
    svg
}

/// Draws the highest latency of the open requests, so that a pause is a plateau of its own length.
fn line(class: &str, intervals: &[(Duration, Interval)], axes: &Axes) -> String {
    let points = intervals.iter().filter_map(|(time, interval)| {
        Some(format!("{:.1},{:.1}", axes.x(*time), axes.y(interval.max_latency?.as_secs_f64())))
    });
    let points = points.collect::<Vec<_>>().join(" ");
    format!("<polyline class=\"{class}\" points=\"{points}\"/>\n")
}

/// Draws a bar for each period with failed requests.
fn errors(writes: &[(Duration, Interval)], reads: &[(Duration, Interval)], axes: &Axes) -> String {
    let mut counts: BTreeMap<Duration, u64> = BTreeMap::new();
    for (time, interval) in writes.iter().chain(reads).filter(|(_, it)| it.errors > 0) {
        *counts.entry(*time).or_default() += interval.errors;
    }
    let Some(&highest) = counts.values().max() else {
        return label(LEFT + 8.0, ERRORS_BOTTOM - 8.0, "start", "No request failed.");
    };

    let mut svg = label(LEFT - 8.0, ERRORS_TOP + 8.0, "end", &highest.to_string());
    for (time, count) in counts {
        let height = (count as f64 / highest as f64 * (ERRORS_BOTTOM - ERRORS_TOP)).max(2.0);
        svg += &format!(
            "<rect class=\"errors\" x=\"{:.1}\" y=\"{:.1}\" width=\"3\" height=\"{height:.1}\">\
             <title>{count} failed</title></rect>\n",
            axes.x(time) - 1.5,
            ERRORS_BOTTOM - height
        );
    }
    svg
}

/// Marks the drill's actions across both plots, and the timeline's events below them.
fn markers(report: &Report, axes: &Axes) -> String {
    let mut svg = String::new();
    for action in &report.actions {
        let x = axes.x(action.time);
        let (class, triangle) = match action.action {
            "start" => ("start", "m0 -10l5 9h-10z"),
            _ => ("fault", "m0 -1l5 -9h-10z"),
        };
        svg += &format!(
            "<g class=\"{class}\"><title>{}</title><path d=\"M{x:.1} {LATENCY_TOP}{triangle}\"/>\
             <path stroke-dasharray=\"3 4\" d=\"M{x:.1} {LATENCY_TOP}V{ERRORS_BOTTOM}\"/></g>\n",
            escape(&action.text)
        );
    }

    for event in &report.events {
        let x = axes.x(event.time);
        let title = format!("<title>{}: {}</title>", escape(&event.subject), escape(&event.text));
        svg += &if event.level == "warning" {
            format!(
                "<path class=\"warning\" d=\"M{x:.1} {}l5 5l-5 5l-5 -5z\">{title}</path>\n",
                EVENTS_Y - 12.0
            )
        } else {
            format!(
                "<circle class=\"info\" cx=\"{x:.1}\" cy=\"{}\" r=\"3.5\">{title}</circle>\n",
                EVENTS_Y + 5.0
            )
        };
    }
    svg
}
