//! Line charts of the history, as SVG that needs no script.

use std::fmt::Write;

use maud::{Html, html};

use crate::history::{Point, SAMPLE_INTERVAL, SAMPLES_MAX};
use crate::show;

/// Height of the coordinate system. Its width is the number of samples.
const HEIGHT: f64 = 100.0;
/// Numbers of samples that the time axis can span. A node that started recently uses a shorter axis.
const SPANS: [usize; 3] = [30, 90, SAMPLES_MAX as usize];

/// One line of a chart.
struct Line {
    name: &'static str,
    class: &'static str,
    /// NaN leaves a gap.
    value: fn(&Point) -> f32,
}

/// The lines of a chart, and the format of their values.
pub(crate) struct Measurement {
    lines: &'static [Line],
    format: fn(f64) -> String,
}

const fn line(name: &'static str, class: &'static str, value: fn(&Point) -> f32) -> Line {
    Line { name, class, value }
}

/// A latency of 0 means that there was no call to measure.
fn measured(seconds: f32) -> f32 {
    if seconds > 0.0 { seconds } else { f32::NAN }
}

pub(crate) const RATE: Measurement =
    Measurement { lines: &[line("now", "main", |point| point.rate)], format: |rate| show::rate(Some(rate)) };
pub(crate) const ERROR_RATE: Measurement = Measurement {
    lines: &[line("now", "errors", |point| if point.rate == 0.0 { 0.0 } else { point.errors / point.rate })],
    format: show::percent,
};
pub(crate) const LATENCY: Measurement = Measurement {
    lines: &[line("p99", "main", |point| measured(point.p99)), line("p50", "minor", |point| measured(point.p50))],
    format: show::seconds,
};
pub(crate) const LAG: Measurement =
    Measurement { lines: &[line("now", "main", |point| point.lag)], format: |lag| show::count(lag as u64) };

/// Draws a row of charts. Each has a title, a measurement and its points, oldest first.
pub(crate) fn row(charts: &[(&str, Measurement, &[Point])]) -> Html {
    html! {
        @if charts.iter().all(|(.., points)| points.is_empty()) {
            p.faint {
                "No history yet. Nodes take a sample every " (SAMPLE_INTERVAL.as_secs()) " seconds, which covers up to 4,096 "
                "partitions. Edge nodes take no samples."
            }
        } @else {
            div.charts { @for (title, measurement, points) in charts { (draw(title, measurement, points)) } }
        }
    }
}

fn draw(title: &str, measurement: &Measurement, points: &[Point]) -> Html {
    let Measurement { lines, format } = measurement;
    let span = SPANS.into_iter().find(|span| *span >= points.len()).unwrap_or(points.len());
    let minutes = span as u64 * SAMPLE_INTERVAL.as_secs() / 60;
    let values = |line: &Line| points.iter().map(line.value).map(f64::from).collect::<Vec<_>>();
    let peak = lines.iter().flat_map(values).fold(0.0, f64::max);
    let top = axis_top(peak);
    let latest = |line: &Line| values(line).pop().filter(|value| !value.is_nan());
    html! {
        figure.chart {
            figcaption { (title) }
            p.legend { @for line in *lines {
                span class=(line.class) { (line.name) " " strong { (latest(line).map_or_else(|| show::UNKNOWN.into(), format)) } }
            } }
            p.scale { @if peak > 0.0 { (format(top)) } }
            svg viewBox=(format!("0 0 {} {HEIGHT}", span - 1)) preserveAspectRatio="none" role="img"
                aria-label=(format!("{title}, last {minutes} minutes: peak {}", format(peak))) {
                path.grid d=(format!("M0 0H{0}M0 50H{0}M0 {HEIGHT}H{0}", span - 1)) {}
                @for line in *lines { path class=(line.class) d=(path(&values(line), span, top)) {} }
            }
            p.times { span { (minutes) " min ago" } span { "now" } }
        }
    }
}

/// Returns the smallest round number that is at least `peak`.
fn axis_top(peak: f64) -> f64 {
    if peak <= 0.0 {
        return 1.0;
    }
    let magnitude = 10_f64.powf(peak.log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|step| step * magnitude);
    steps.find(|top| *top >= peak * 0.999).unwrap_or(10.0 * magnitude)
}

/// Returns SVG path data that ends at the right edge. A value between two gaps is drawn as a dot.
fn path(values: &[f64], span: usize, top: f64) -> String {
    let mut path = String::new();
    let mut is_drawing = false;
    for (x, value) in (span - values.len()..).zip(values) {
        let y = HEIGHT - value / top * HEIGHT;
        // Writing to a string cannot fail.
        let _ = match (value.is_nan(), is_drawing) {
            (true, _) => Ok(()),
            (false, true) => write!(path, "L{x} {y:.0}"),
            (false, false) => write!(path, "M{x} {y:.0}h0"),
        };
        is_drawing = !value.is_nan();
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_at_the_right_edge_and_skips_unknown_values() {
        assert_eq!(path(&[0.0, 5.0, f64::NAN, 10.0], 30, 10.0), "M26 100h0L27 50M29 0h0");
    }

    #[test]
    fn the_axis_ends_at_a_round_number() {
        for (peak, top) in [(0.0, 1.0), (0.43, 0.5), (1.0, 1.0), (120.0, 200.0), (7_000.0, 10_000.0)] {
            assert!((axis_top(peak) - top).abs() < 1e-9, "{peak}");
        }
    }
}
