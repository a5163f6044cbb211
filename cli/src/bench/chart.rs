//! Draws latency over time as SVG, with one chart per workload.

use std::fmt::Write as _;

use super::report::Report;

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 300.0;
/// The margins around a chart, for its title and labels.
const MARGIN_LEFT: f64 = 70.0;
const MARGIN_RIGHT: f64 = 90.0;
const MARGIN_TOP: f64 = 40.0;
const MARGIN_BOTTOM: f64 = 30.0;

/// The lines of a chart: name, colour and quantile.
const LINES: [(&str, &str, f64); 3] =
    [("worst", "#c0392b", 1.0), ("p99", "#e67e22", 0.99), ("p50", "#2471a3", 0.5)];

/// Returns an SVG document with a chart for each report.
pub(super) fn draw(reports: &[Report]) -> String {
    let height = HEIGHT * reports.len().max(1) as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );

    for (i, report) in reports.iter().enumerate() {
        chart(&mut svg, HEIGHT * i as f64, report);
    }
    svg + "</svg>\n"
}

/// Appends one chart. The latency axis is logarithmic, and its ends are rounded outwards to powers of ten.
fn chart(svg: &mut String, top: f64, report: &Report) {
    let filled = || report.slices.iter().filter(|slice| !slice.is_empty());
    let min_power =
        filled().map(|slice| slice.value_at_quantile(0.5)).min().unwrap_or(1).max(1).ilog10();
    let max_power = filled().map(|slice| slice.max()).max().unwrap_or(1).max(1).ilog10() + 1;

    // These map a latency and a time slice to coordinates. In SVG, y grows downwards.
    let y = |us: f64| {
        let share = (us.max(1.0).log10() - f64::from(min_power)) / f64::from(max_power - min_power);
        top + HEIGHT - MARGIN_BOTTOM - share * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    };
    let x = |slice: usize| {
        MARGIN_LEFT
            + (slice as f64 + 0.5) / report.slices.len() as f64
                * (WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    };

    // Writing to a String cannot fail.
    let _ = writeln!(
        svg,
        "<text x=\"{MARGIN_LEFT}\" y=\"{}\" font-size=\"14\">{}</text>",
        top + 24.0,
        escaped(&report.title)
    );

    // Each power of ten gets a grid line, labelled in milliseconds.
    for power in min_power..=max_power {
        let grid_y = y(10f64.powi(power as i32));
        let label = 10f64.powi(power as i32 - 3);
        let _ = writeln!(
            svg,
            "<path d=\"M{MARGIN_LEFT} {grid_y:.1}H{:.1}\" stroke=\"#ddd\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{label} ms</text>",
            WIDTH - MARGIN_RIGHT,
            MARGIN_LEFT - 6.0,
            grid_y + 4.0
        );
    }

    // Each quantile gets a line, with its name beside the last point.
    for (name, colour, quantile) in LINES {
        let slices = report.slices.iter().enumerate().filter(|(_, slice)| !slice.is_empty());
        let points: Vec<(f64, f64)> =
            slices.map(|(i, slice)| (x(i), y(slice.value_at_quantile(quantile) as f64))).collect();
        let line: String = points.iter().map(|(x, y)| format!("{x:.1},{y:.1} ")).collect();
        let _ = writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>",
            line.trim_end()
        );

        if let Some((x, y)) = points.last() {
            let _ = writeln!(
                svg,
                "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"{colour}\">{name}</text>",
                x + 8.0,
                y + 4.0
            );
        }
    }

    // The time axis is labelled only at its ends.
    let _ = writeln!(
        svg,
        "<text x=\"{MARGIN_LEFT}\" y=\"{:.1}\">0 s</text><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{:.0} s</text>",
        top + HEIGHT - 10.0,
        WIDTH - MARGIN_RIGHT,
        top + HEIGHT - 10.0,
        report.seconds()
    );
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
