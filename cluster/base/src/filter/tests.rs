//! Tests of filter matching and parsing.

use proptest::prelude::*;
use weft_batch::{Compression, Limits, Packer};

use super::*;

fn event(key: &str, kind: &str, subject: &str, headers: &[(&str, &str)]) -> Event {
    Event {
        key: key.to_owned().into(),
        r#type: kind.into(),
        subject: subject.into(),
        headers: headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        ..Event::default()
    }
}

#[test]
fn conditions_must_all_hold() {
    let paid = event("alice", "order.paid", "eu/de/7", &[("tenant", "acme"), ("note", "")]);
    for (filter, matches) in [
        ("type = order.paid", true),
        ("type=order.paid and key=alice", true),
        ("type = order.paid and key = bob", false),
        ("type = order", false),
        ("subject = eu/*", true),
        ("subject = */de/*", true),
        ("subject = eu/*/8", false),
        ("subject = \"eu/de/7\"", true),
        ("header.tenant = acme", true),
        ("header.tenant = \"\"", false),
        ("header.note", true),
        ("header.note = \"\"", true),
        ("header.urgent", false),
        ("header.note and header.tenant = acme and type = order.paid and subject = * and key = alice", true),
    ] {
        let read = Filter::parse(filter).expect(filter);
        assert_eq!(read.matches(&paid), matches, "{filter}");
        assert_eq!(Filter::parse(&read.to_string()).as_ref(), Ok(&read), "{filter}");
    }
}

#[test]
fn errors_name_the_problem_and_its_position() {
    let many = ["key = a"; FILTER_CONDITIONS_MAX + 1].join(" and ");
    let long = format!("key = {}", "é".repeat(FILTER_BYTES_MAX));
    for (text, at, message) in [
        ("", 1, "a condition is missing: use type, key, subject or header.NAME"),
        ("kind = a", 1, "\"kind\" is unknown"),
        ("type = a and kind", 14, "\"kind\" is unknown"),
        ("type", 5, "`= VALUE` is missing after type"),
        ("type = ", 8, "a value is missing"),
        ("header. = a", 8, "a header's name is missing"),
        ("type = a b", 10, "join conditions with `and`"),
        ("key = é or key = b", 9, "join conditions with `and`"),
        ("key = \"a", 7, "the quote is not closed"),
        ("type = a and ", 14, "a condition is missing"),
        (&many, 192, "more than 16 conditions"),
        (&long, 516, "limit of 1024 bytes"),
    ] {
        let wrong = Filter::parse(text).expect_err(text);
        assert_eq!(wrong.at, at, "{text:?}: {wrong}");
        assert!(wrong.to_string().contains(message), "{text:?}: {wrong}");
    }
}

/// A naive reference implementation of glob matching.
fn like(pattern: &[char], text: &[char]) -> bool {
    match (pattern.split_first(), text.split_first()) {
        (None, _) => text.is_empty(),
        (Some(('*', rest)), _) => (0..=text.len()).any(|from| like(rest, &text[from..])),
        (Some((one, rest)), Some((other, behind))) => one == other && like(rest, behind),
        (Some(_), None) => false,
    }
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof!["[ab]{1,2}", "[ab =\"\\\\*é]{0,3}"]
}

fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        value().prop_map(Condition::Type),
        value().prop_map(Condition::Key),
        value().prop_map(Condition::Subject),
        (value(), proptest::option::of(value())).prop_map(|(name, value)| Condition::Header { name, value }),
    ]
}

proptest! {
    #[test]
    fn globs_match_the_reference(pattern in "[ab*é]{0,6}", text in "[abé]{0,8}") {
        let chars = |text: &str| text.chars().collect::<Vec<_>>();
        prop_assert_eq!(glob::matches(&pattern, &text), like(&chars(&pattern), &chars(&text)));
    }

    #[test]
    fn formatting_round_trips(conditions in proptest::collection::vec(condition(), 1..5)) {
        let filter = Filter { conditions };
        prop_assert_eq!(Filter::parse(&filter.to_string()), Ok(filter));
    }

    /// The envelope check never excludes a matching event.
    #[test]
    fn pick_selects_exactly_the_matching_events(
        conditions in proptest::collection::vec(condition(), 1..3),
        events in proptest::collection::vec((value(), value(), value(), value(), value()), 1..20),
    ) {
        let filter = Filter { conditions };
        let events: Vec<Event> = events
            .iter()
            .map(|(key, kind, subject, name, value)| event(key, kind, subject, &[(&format!("{name}a"), value)]))
            .collect();
        let mut packer = Packer::new(Limits { compression: Compression::Lz4, ..Limits::default() });
        events.iter().for_each(|event| packer.push(event, 1).expect("it fits"));
        let batch = Batch::parse(packer.finish(None, None).expect("some events")).expect("a batch");
        let matching = (0..).zip(&events).filter(|(_, event)| filter.matches(event));
        prop_assert_eq!(filter.pick(&batch), Ok(matching.map(|(place, _)| place).collect::<Vec<u32>>()));
    }
}

#[test]
fn fuzz_filters() {
    let seeds = ["type = a and subject = eu/* and header.\"a b\" = \"\\\"\"", "header.x and key=\"é\""];
    weft_fuzz::run(&seeds.map(|seed| seed.as_bytes().to_vec()), |input| {
        if let Ok(filter) = Filter::parse(&String::from_utf8_lossy(input)) {
            assert_eq!(Filter::parse(&filter.to_string()), Ok(filter));
        }
    });
}
