//! Plots rendered as SVG on the server, so that they need no script.

use maud::{Html, html};

/// The distance between two bars of a histogram.
const BAR: usize = 48;
const HEIGHT: f64 = 120.0;

/// Draws a bar whose length is proportional to `value / greatest`.
pub(crate) fn share(value: f64, greatest: f64) -> Html {
    let width = if greatest > 0.0 { (value / greatest * 100.0).clamp(0.0, 100.0) } else { 0.0 };
    html! {
        svg.share viewBox="0 0 100 8" preserveAspectRatio="none" aria-hidden="true" {
            rect.track width="100" height="8" {}
            rect.fill width=(format!("{width:.1}")) height="8" {}
        }
    }
}

/// Draws a histogram from the upper bound and the count of each bucket.
pub(crate) fn histogram(title: &str, classes: &[(String, f64)]) -> Html {
    let greatest = classes.iter().map(|(_, count)| *count).fold(0.0, f64::max).max(1.0);
    let width = classes.len() * BAR;
    html! {
        svg.histogram width=(width) height="140" role="img" aria-label=(title) {
            @for (at, (end, count)) in classes.iter().enumerate() {
                @let height = count / greatest * HEIGHT;
                rect.fill x=(at * BAR + 4) y=(format!("{:.1}", HEIGHT - height)) width=(BAR - 8) height=(format!("{height:.1}")) {
                    title { "up to " (end) ": " (format!("{count:.0}")) }
                }
                text x=(at * BAR + BAR / 2) y="136" text-anchor="middle" { (end) }
            }
            line.axis x1="0" x2=(width) y1=(HEIGHT) y2=(HEIGHT) {}
        }
    }
}

/// A measured mean time and its prediction.
pub(crate) struct Pair {
    pub(crate) name: &'static str,
    pub(crate) measured: f64,
    pub(crate) predicted: Option<f64>,
}

/// Draws each measured value as a bar above its prediction. `shown` formats a value with its unit.
pub(crate) fn pairs(title: &str, pairs: &[Pair], shown: fn(f64) -> String) -> Html {
    let all = pairs.iter().flat_map(|pair| [pair.measured, pair.predicted.unwrap_or_default()]);
    let greatest = all.fold(f64::MIN_POSITIVE, f64::max);
    let bar = |value: f64| format!("{:.1}", value / greatest * 200.0);
    html! {
        svg.pairs width="420" height=(pairs.len() * 52 + 8) role="img" aria-label=(title) {
            @for (at, pair) in pairs.iter().enumerate() {
                @let y = at * 52 + 8;
                text x="0" y=(y + 24) { (pair.name) }
                rect.fill x="100" y=(y) width=(bar(pair.measured)) height="16" {}
                text x="310" y=(y + 12) { (shown(pair.measured)) " measured" }
                @if let Some(predicted) = pair.predicted {
                    rect.weak x="100" y=(y + 20) width=(bar(predicted)) height="16" {}
                    text x="310" y=(y + 32) { (shown(predicted)) " predicted" }
                }
            }
        }
    }
}

/// Draws labelled bars, and a line at `limit`. Bars far higher than both the smallest bar and the limit are clipped at
/// the top.
pub(crate) fn bars(title: &str, bars: &[(String, f64)], limit: Option<f64>, shown: fn(f64) -> String) -> Html {
    let smallest = bars.iter().map(|(_, value)| *value).fold(f64::INFINITY, f64::min);
    let greatest = bars.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    let top = greatest.min(smallest * 5.0).max(limit.filter(|limit| *limit <= smallest * 20.0).unwrap_or(0.0) * 1.1);
    let height = |value: f64| (value / top * HEIGHT).clamp(0.0, HEIGHT);
    let width = bars.len() * BAR;
    let floor = HEIGHT + 18.0;
    html! {
        svg.histogram width=(width) height="160" role="img" aria-label=(title) {
            @for (at, (name, value)) in bars.iter().enumerate() {
                @let height = height(*value);
                @let is_over = limit.is_some_and(|limit| *value > limit);
                rect.fill.weak[is_over] x=(at * BAR + 4) y=(format!("{:.1}", floor - height)) width=(BAR - 8) height=(format!("{height:.1}")) {}
                text x=(at * BAR + BAR / 2) y=(format!("{:.1}", floor - height - 4.0)) text-anchor="middle" { (shown(*value)) }
                text x=(at * BAR + BAR / 2) y="154" text-anchor="middle" { (name) }
            }
            line.axis x1="0" x2=(width) y1=(floor) y2=(floor) {}
            @if let Some(limit) = limit.filter(|limit| *limit <= top) {
                @let y = format!("{:.1}", floor - height(limit));
                line.limit x1="0" x2=(width) y1=(y) y2=(y) {}
            }
        }
    }
}
