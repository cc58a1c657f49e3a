//! Formats values for display. All text goes through `maud`, which escapes it.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use maud::{Html, html};
use serde::de::IgnoredAny;

/// The placeholder for an unknown value.
pub(crate) const UNKNOWN: &str = "–";
/// Maximum number of characters of a text in a table before it must be expanded.
const COLLAPSED_CHARS_MAX: usize = 120;

/// The severity of a state, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Bad,
    Warning,
    Good,
    Quiet,
}

impl State {
    /// Returns the CSS class.
    pub(crate) fn class(self) -> &'static str {
        match self {
            State::Good => "good",
            State::Warning => "warning",
            State::Bad => "bad",
            State::Quiet => "quiet",
        }
    }
}

/// Renders a state's label, styled by its severity.
pub(crate) fn state(state: State, word: &str) -> Html {
    html! { span class={ "state " (state.class()) } { (word) } }
}

/// A whole number with spaces between thousands.
pub(crate) fn count(count: u64) -> String {
    let digits = count.to_string();
    let mut shown = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            // A narrow no-break space.
            shown.push('\u{202f}');
        }
        shown.push(digit);
    }
    shown
}

/// Formats a count followed by a noun, in the plural unless the count is 1.
pub(crate) fn counted(number: u64, one: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {one}{plural}", count(number))
}

/// Formats a byte count in a suitable unit.
pub(crate) fn bytes(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if value < 1024.0 {
            break;
        }
        value /= 1024.0;
        unit = next;
    }
    if unit == "B" || value >= 100.0 { format!("{value:.0} {unit}") } else { format!("{value:.1} {unit}") }
}

/// Formats a rate per second.
pub(crate) fn rate(rate: Option<f64>) -> String {
    match rate {
        None => UNKNOWN.into(),
        Some(rate) if rate == 0.0 || rate >= 10.0 => count(rate.round() as u64),
        Some(rate) => format!("{rate:.1}"),
    }
}

/// Formats a share from 0 to 1 as a percentage. Only exactly none or all are shown as 0% or 100%.
pub(crate) fn percent(share: f64) -> String {
    let percent = if share > 0.0 && share < 1.0 { (share * 100.0).clamp(0.1, 99.9) } else { share * 100.0 };
    format!("{}%", format!("{percent:.1}").trim_end_matches(".0"))
}

/// Capitalizes a message and ends it with a full stop.
pub(crate) fn sentence(message: &str) -> String {
    let mut letters = message.trim_end_matches('.').chars();
    let first = letters.next().map(char::to_uppercase).into_iter().flatten();
    first.chain(letters).chain(['.']).collect()
}

/// Formats seconds in a suitable unit.
pub(crate) fn seconds(seconds: f64) -> String {
    match seconds {
        _ if seconds < 0.001 => format!("{:.0} µs", seconds * 1e6),
        _ if seconds < 0.01 => format!("{:.1} ms", seconds * 1e3),
        _ if seconds < 1.0 => format!("{:.0} ms", seconds * 1e3),
        _ if seconds < 10.0 => format!("{seconds:.1} s"),
        _ => format!("{seconds:.0} s"),
    }
}

/// Formats a period exactly, in the largest unit that divides it.
pub(crate) fn period(ms: u64) -> String {
    let units = [(86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute"), (1_000, "second")];
    let (size, name) = units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "millisecond"));
    if ms == size { name.to_owned() } else { counted(ms / size, name) }
}

/// A time in UTC.
pub(crate) fn time(ms: i64) -> Html {
    let exact = stamp(ms);
    html! { time datetime=(exact) { (exact.replace('T', " ").trim_end_matches('Z')) } }
}

/// A time in UTC, without its date.
pub(crate) fn time_of_day(ms: i64) -> Html {
    let exact = stamp(ms);
    html! { time datetime=(exact) { (exact.rsplit('T').next().unwrap_or_default().trim_end_matches('Z')) } }
}

/// Renders a time relative to `now_ms`, with the exact time as a tooltip.
pub(crate) fn ago(ms: i64, now_ms: i64) -> Html {
    let span = (now_ms - ms) / 1_000;
    let seconds = span.unsigned_abs();
    let ahead = span < 0;
    let round = match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    };
    let text = if ahead { format!("in {round}") } else { format!("{round} ago") };
    html! { time datetime=(stamp(ms)) title=(stamp(ms)) { (text) } }
}

fn stamp(ms: i64) -> String {
    // An event can carry any time, but formatting fails beyond the year 9999.
    let ms = ms.clamp(0, 253_402_300_799_999).unsigned_abs();
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Returns at most `bytes_max` bytes. Text is cut between characters, so that it stays text.
pub(crate) fn prefix(bytes: &[u8], bytes_max: usize) -> &[u8] {
    let cut = &bytes[..bytes.len().min(bytes_max)];
    match std::str::from_utf8(cut) {
        Err(error) if cut.len() < bytes.len() && error.error_len().is_none() => &cut[..error.valid_up_to()],
        _ => cut,
    }
}

/// Renders a text that can be expanded if it is long. Its first and last lines always show, because a stack trace has its cause in
/// one of them.
pub(crate) fn expandable(text: &str) -> Html {
    let text = text.trim();
    let shortened = |text: &str| line(text.trim().as_bytes(), COLLAPSED_CHARS_MAX);
    let summary = match text.split_once('\n').zip(text.rsplit_once('\n')) {
        Some(((first, _), (_, last))) => format!("{} … {}", shortened(first), shortened(last)),
        None => shortened(text),
    };
    html! { @if summary == text { (text) } @else { details { summary { (summary) } pre tabindex="0" { (text) } } } }
}

/// Formats bytes as one line of at most `letters_max` characters, or as their size if they are not UTF-8.
pub(crate) fn line(bytes: &[u8], letters_max: usize) -> String {
    let Ok(text) = std::str::from_utf8(prefix(bytes, letters_max * 4)) else {
        return format!("{} of binary data", self::bytes(bytes.len() as u64));
    };
    let mut shown: String = text.chars().take(letters_max).map(|it| if it.is_control() { ' ' } else { it }).collect();
    if shown.len() < bytes.len() {
        shown.push('…');
    }
    shown
}

/// Detects the kind of an event's data, and returns it with the text to display: indented JSON, plain text or base64.
pub(crate) fn data(bytes: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => ("JSON", indented(text)),
        Ok(text) => ("text", text.to_owned()),
        Err(_) => ("base64", STANDARD.encode(bytes)),
    }
}

/// Indents JSON with one member per line. Member order and number literals stay as they were published.
fn indented(json: &str) -> String {
    let mut shown = String::with_capacity(json.len() * 2);
    let mut depth = 0_usize;
    let mut in_text = false;
    let mut escaped = false;
    let mut letters = json.chars().peekable();
    while let Some(letter) = letters.next() {
        if in_text {
            shown.push(letter);
            in_text = escaped || letter != '"';
            escaped = !escaped && letter == '\\';
            continue;
        }
        let line = |shown: &mut String, depth: usize| {
            shown.push('\n');
            shown.extend(std::iter::repeat_n("  ", depth));
        };
        match letter {
            '{' | '[' => {
                shown.push(letter);
                while letters.next_if(|next| next.is_ascii_whitespace()).is_some() {}
                if let Some(close) = letters.next_if(|next| matches!(next, '}' | ']')) {
                    shown.push(close);
                } else {
                    depth += 1;
                    line(&mut shown, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut shown, depth);
                shown.push(letter);
            }
            ',' => {
                shown.push(letter);
                line(&mut shown, depth);
            }
            ':' => shown.push_str(": "),
            _ if letter.is_ascii_whitespace() => {}
            _ => {
                in_text = letter == '"';
                shown.push(letter);
            }
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short_and_exact_enough() {
        assert_eq!([count(7), count(1_234_567)], ["7", "1\u{202f}234\u{202f}567"]);
        assert_eq!([bytes(0), bytes(1536), bytes(300 << 20)], ["0 B", "1.5 KiB", "300 MiB"]);
        assert_eq!(
            [seconds(0.000_25), seconds(0.0031), seconds(0.25), seconds(2.0)],
            ["250 µs", "3.1 ms", "250 ms", "2.0 s"]
        );
        assert_eq!([rate(None), rate(Some(0.25)), rate(Some(1234.4))], ["–", "0.2", "1\u{202f}234"]);
        let shares = [0.0, 0.000_01, 0.43, 0.999_99, 1.0].map(percent);
        assert_eq!(shares, ["0%", "0.1%", "43%", "99.9%", "100%"]);
        assert_eq!([86_400_000, 5_400_000, 1_500].map(period), ["day", "90 minutes", "1\u{202f}500 milliseconds"]);
        assert!(ago(i64::MIN / 2, 0).into_string().contains("days ago"));
    }

    #[test]
    fn json_keeps_its_order_and_its_numbers() {
        let (kind, shown) = data(br#"{"b": 123456789012345678901, "a":[1, {}, []],"c":"x,\"{y"}"#);
        assert_eq!(kind, "JSON");
        let wanted =
            "{\n  \"b\": 123456789012345678901,\n  \"a\": [\n    1,\n    {},\n    []\n  ],\n  \"c\": \"x,\\\"{y\"\n}";
        assert_eq!(shown, wanted);
        assert_eq!(data(b"{no"), ("text", "{no".into()));
        assert_eq!(data(&[0xff]), ("base64", "/w==".into()));
    }

    #[test]
    fn a_line_is_cut_between_letters() {
        assert_eq!(line("a\nb".as_bytes(), 9), "a b");
        assert_eq!(line("äöü".repeat(9).as_bytes(), 2), "äö…");
        assert_eq!(data(prefix("日本語".as_bytes(), 8)), ("text", "日本".into()));
        assert_eq!(line(&[0xff, 0], 9), "2 B of binary data");
    }
}
