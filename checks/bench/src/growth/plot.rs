//! Plots the scaling results as SVG, with one column per dimension and one row per measure.

use super::BASE;
use crate::figure::Figure;
use crate::table::number;

/// Each dimension and its steps, as (axis label, figure name).
const COLUMNS: [(&str, [(&str, &str); 3]); 4] = [
    ("nodes", [("3", BASE), ("5", "5 nodes"), ("7", "7 nodes")]),
    ("topics", [("1", BASE), ("100", "100 topics"), ("10,000", "10,000 topics")]),
    ("connections", [("1", "1 connection"), ("100", "100 connections"), ("10,000", "10,000 connections")]),
    ("shards", [("8", "8 shards"), ("64", BASE), ("1,024", "1,024 shards")]),
];

/// Each row as (heading, measure, divisor, CSS class for the colour).
const ROWS: [(&str, &str, f64, &str); 2] = [
    ("Thousands of events per second (more is better)", "events_per_s", 1_000.0, "rate"),
    ("CPU microseconds per event, of all nodes together (less is better)", "node_cpu_s_per_million", 1.0, "cost"),
];

/// The size and position of the panels, in pixels.
const WIDTH: f64 = 180.0;
const HEIGHT: f64 = 130.0;
const LEFT: f64 = 62.0;
const TOP: f64 = 106.0;
const COLUMN_STEP: f64 = 198.0;
const ROW_STEP: f64 = 216.0;

/// The start of the SVG. It draws its own background, so that it is legible on any page.
const HEAD: &str = r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 506" font-family="sans-serif" font-size="12">
<title>Throughput and cost of Weft with more nodes, topics, connections and shards</title>
<style>
.page{fill:#fff} .panel{fill:#f6f8fa} .grid{stroke:#d8dee4} text{fill:#1f2328} .faint{fill:#59636e}
.rate{color:#0969da} .cost{color:#bc4c00} polyline{fill:none;stroke:currentColor;stroke-width:2} circle{fill:currentColor}
@media (prefers-color-scheme:dark){
.page{fill:#0d1117} .panel{fill:#161b22} .grid{stroke:#30363d} text{fill:#e6edf3} .faint{fill:#9198a1}
.rate{color:#58a6ff} .cost{color:#f0883e}}
</style>
<rect class="page" width="860" height="506" rx="8"/>
<text x="24" y="34" font-size="17" font-weight="600">The same load on a cluster that grows</text>
<text class="faint" x="24" y="55">Events of 128 B, three replicas, all nodes and clients on one machine. What does not grow: 3 nodes, 1 topic, 64 shards.</text>
"#;

/// Renders the SVG, omitting steps that have no figure. The panels of a row share a scale that starts at 0.
pub(super) fn svg(figures: &[Figure]) -> String {
    let mut svg = HEAD.to_owned();
    for ((heading, measure, unit, class), row) in ROWS.into_iter().zip(0_u8..) {
        let value = |name: &str| Some(figures.iter().find(|figure| figure.name == name)?.get(measure)? / unit);
        let max = scale(figures.iter().filter_map(|figure| value(&figure.name)).fold(0.0, f64::max));
        let top = TOP + ROW_STEP * f64::from(row);
        svg += &text(24.0, top - 14.0, r#"font-size="13" font-weight="600""#, heading);
        for part in [0.0, 0.5, 1.0] {
            let label = format!("{}", (max * part * 1e3).round() / 1e3);
            svg += &text(LEFT - 8.0, top + HEIGHT * (1.0 - part) + 4.0, r#"class="faint" text-anchor="end""#, &label);
        }
        for ((dimension, steps), column) in COLUMNS.into_iter().zip(0_u8..) {
            let left = LEFT + COLUMN_STEP * f64::from(column);
            svg += &format!("<g class=\"{class}\" transform=\"translate({left} {top})\" text-anchor=\"middle\">\n");
            svg += &panel(dimension, steps.map(|(label, name)| (label, value(name))), max);
            svg += "</g>\n";
        }
    }
    svg + "</svg>\n"
}

/// Renders one panel, whose top edge represents `max`.
fn panel(dimension: &str, steps: [(&str, Option<f64>); 3], max: f64) -> String {
    let middle = HEIGHT / 2.0;
    let mut svg = format!("<rect class=\"panel\" width=\"{WIDTH}\" height=\"{HEIGHT}\"/>\n");
    svg += &format!("<path class=\"grid\" d=\"M0 0h{WIDTH}M0 {middle}h{WIDTH}M0 {HEIGHT}h{WIDTH}\"/>\n");
    svg += &text(WIDTH / 2.0, HEIGHT + 35.0, "", dimension);
    let mut points = Vec::new();
    for ((label, value), step) in steps.into_iter().zip(0_u8..) {
        let x = WIDTH * (f64::from(step) + 0.5) / 3.0;
        svg += &text(x, HEIGHT + 17.0, r#"class="faint""#, label);
        if let Some(value) = value {
            let y = HEIGHT * (1.0 - value / max);
            points.push(format!("{x:.1},{y:.1}"));
            svg += &format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"/>\n");
            svg += &text(x, y - 10.0, "", &number(value));
        }
    }
    svg + &format!("<polyline points=\"{}\"/>\n", points.join(" "))
}

fn text(x: f64, y: f64, attributes: &str, words: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" {attributes}>{words}</text>\n")
}

/// Returns a round upper bound for the axis that leaves space for the largest value's label.
fn scale(largest: f64) -> f64 {
    let needed = (largest * 1.2).max(1.0);
    let power = 10_f64.powf(needed.log10().floor());
    power * [1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0].into_iter().find(|round| round * power >= needed).unwrap_or(10.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::growth::SIZES;

    #[test]
    fn plot_steps_match_measured_sizes() {
        let figure = |name: &str| {
            let mut figure = Figure::new(name);
            figure.set("events_per_s", 300_000.0);
            figure
        };
        let points = |figures: &[Figure]| svg(figures).matches("<circle").count();
        assert!(SIZES.iter().all(|(name, _)| points(&[figure(name)]) > 0));
        assert_eq!(points(&SIZES.map(|(name, _)| figure(name))), 12);
        // Three quarters of a scale of 400.
        assert!(svg(&[figure("5 nodes")]).contains(r#"<circle cx="90.0" cy="32.5""#));
    }
}
