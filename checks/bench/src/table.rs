//! Tables in Markdown, as in docs/reference/benchmarks.md.

use crate::figure::Figure;

/// Prints one row per figure to stderr, because stdout is reserved for JSON. Each column is (heading, measure).
pub(crate) fn print(figures: &[Figure], columns: &[(&str, &str)]) {
    print_with(figures, columns, |figure, measure| figure.get(measure).map(number));
}

/// Like [`print()`], but `cell` formats each cell from its figure and measure.
pub(crate) fn print_with<'a>(
    figures: impl IntoIterator<Item = &'a Figure>,
    columns: &[(&str, &str)],
    cell: impl Fn(&Figure, &str) -> Option<String>,
) {
    let headings: Vec<&str> = columns.iter().map(|(heading, _)| *heading).collect();
    eprintln!("| | {} |", headings.join(" | "));
    eprintln!("|---|{}", "---|".repeat(columns.len()));
    for figure in figures {
        let cell = |(_, measure): &(&str, &str)| cell(figure, measure).unwrap_or_default();
        eprintln!("| {} | {} |", figure.name, columns.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
}

/// Formats a number with at least three digits and with thousands separators.
pub(crate) fn number(value: f64) -> String {
    match value {
        value if value < 10.0 => format!("{value:.2}"),
        value if value < 100.0 => format!("{value:.1}"),
        value => {
            let digits = format!("{value:.0}");
            let mut text = String::new();
            for (index, digit) in digits.chars().enumerate() {
                if index > 0 && (digits.len() - index).is_multiple_of(3) {
                    text.push(',');
                }
                text.push(digit);
            }
            text
        }
    }
}
