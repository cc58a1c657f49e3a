//! Tests of filter matching and parsing.

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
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
        ("type in (order.placed, order.paid)", true),
        ("type in(order.placed,order.sent)", false),
        ("type in order.paid and key in ( \"a, b\" , alice )", true),
        ("type in (order.*)", false),
        ("subject in (us/*, eu/*)", true),
        ("header.tenant in (acme, zenith) and header.note in (\"\")", true),
        ("header.urgent in (\"\")", false),
        ("type matches order.*", true),
        ("type matches *", false),
        ("type matches (user.#, *.pa*)", true),
        ("key matches al* and subject matches eu/* and header.tenant matches *", true),
        ("header.note matches #", true),
        ("header.note matches *", false),
        ("header.urgent matches #", false),
        ("header.note and header.tenant = acme and type = order.paid and subject = * and key = alice", true),
    ] {
        let read = Filter::parse(filter).expect(filter);
        assert_eq!(read.matches(&paid), matches, "{filter}");
        assert_eq!(Filter::parse(&read.to_string()).as_ref(), Ok(&read), "{filter}");
    }
}

/// Filters are stored as text, so the syntax of `in` and `matches` must not change what an older one means.
#[test]
fn filters_without_the_newer_operators_keep_their_meaning() {
    let odd = event("(a,b)", "order.*", "a.b.c", &[("in", "#"), ("matches", "in")]);
    for filter in
        ["key = (a,b)", "type = order.*", "subject = a.*", "header.in = #", "header.in and header.matches = in"]
    {
        let read = Filter::parse(filter).expect(filter);
        assert!(read.matches(&odd), "{filter}");
        assert_eq!((read.to_string().as_str(), read.feature()), (filter, Feature::Filters));
    }
    assert!(!Filter::parse("type = order.*").expect("valid").matches(&event("", "order.paid", "", &[])));
    for filter in ["key = a and type in (a)", "type matches a"] {
        assert_eq!(Filter::parse(filter).expect(filter).feature(), Feature::FilterOperators);
    }
}

#[test]
fn patterns_route_like_a_topic_exchange() {
    let first = Filter::parse("type matches *.red.*").expect("valid");
    let second = Filter::parse("type matches (*.*.van, slow.#)").expect("valid");
    for (kind, expected) in [
        ("fast.red.van", [true, true]),
        ("slow.red.car", [true, true]),
        ("fast.red.car", [true, false]),
        ("fast.blue.car", [false, false]),
        ("red", [false, false]),
        ("fast.red.old.van", [false, false]),
        ("slow.red.old.van", [false, true]),
        ("slow", [false, true]),
        ("slower", [false, false]),
        (".red.", [true, false]),
    ] {
        assert_eq!([&first, &second].map(|filter| filter.matches(&event("", kind, "", &[]))), expected, "{kind}");
    }
    let binary = Event { key: Bytes::from_static(b"user.\xff"), ..Event::default() };
    assert!(Filter::parse("key matches user.*").expect("valid").matches(&binary));
}

/// A matcher that backtracks would never finish this.
#[test]
fn the_longest_pattern_needs_no_backtracking() {
    let filter = Filter::parse(&format!("key matches {}#.b", "#.a.".repeat(FILTER_WORDS_MAX / 2 - 1))).expect("valid");
    let key = "a.".repeat(2_000);
    assert!(!filter.matches(&event(&key, "", "", &[])));
    assert!(filter.matches(&event(&format!("{key}b"), "", "", &[])));
}

#[test]
fn the_order_of_a_list_does_not_matter() {
    let read = |text| Filter::parse(text).expect("valid");
    let filter = read("type in (a, b) and key matches (c, d)");
    assert!(filter.is_equivalent(&read("key matches (d, c) and type in (b, a, b)")));
    assert!(!filter.is_equivalent(&read("key matches (c, d) and type in (a)")));
}

#[test]
fn a_new_filter_is_rejected_if_it_would_not_match_what_it_seems_to() {
    for (filter, expected) in [
        (
            "type = order.*",
            Some(
                "at character 8: `order.*` would be compared literally: for wildcards, use `matches`; to compare this text, write \"order.*\"",
            ),
        ),
        ("header.to in (a, b*)", Some("use `matches`")),
        ("type matches a.* and header.x-*", Some("use `matches`")),
        ("subject = eu/* and key = a*", Some("use `matches`")),
        ("subject = eu.#", Some("use `matches`")),
        ("type = 'error'", Some("' has no meaning")),
        ("type = “error”", Some("“ has no meaning")),
        ("type==error", Some("= has no meaning")),
        ("header.'to'", Some("' has no meaning")),
        ("header.tenant!=acme", Some("! has no meaning")),
        ("header.n>=3", Some("> has no meaning")),
        ("type=a&&header.tenant=acme", Some("& has no meaning")),
        ("type = a,b", Some(", has no meaning")),
        ("type in (a|b)", Some("| has no meaning")),
        ("type = a and key = b and type in (b, c)", Some("no event matches both `type = a` and `type in (b, c)`")),
        ("type = a and type in (a, b) and header.to and header.to = c", None),
        ("key = o'brien and type in (\"'a'\", o'brien)", None),
        ("key = \"a,b*\" and header.\"n>\" = \"#\"", None),
        ("subject in (eu/*) and type matches (order.*, #.paid) and key = order#7 and header.to", None),
    ] {
        Filter::parse(filter).expect("a stored filter stays valid");
        let message = Filter::check(filter).err().map(|error| error.to_string());
        assert_eq!(message.is_some(), expected.is_some(), "{filter}: {message:?}");
        assert!(message.iter().zip(expected).all(|(message, part)| message.contains(part)), "{message:?}");
    }
    assert_eq!(Filter::check(""), Ok(()));
}

#[test]
fn a_union_joins_the_one_list_in_which_filters_differ() {
    let read = |text| Filter::parse(text).expect("valid");
    for (one, other, union) in [
        ("type in (mail, sms) and key = k", "key = k and type = push", Some("key = k and type in (mail, push, sms)")),
        ("type matches a.*", "type matches b.#", Some("type matches (a.*, b.#)")),
        ("type matches a.*", "type = b", None),
        ("type = a", "key = a", None),
        ("type = a and key = a", "type = b and key = b", None),
    ] {
        assert_eq!(read(one).union(&read(other)), union.map(read), "{one} and {other}");
    }
}

#[test]
fn single_quotes_after_equals_are_part_of_the_value() {
    let filter = Filter::parse("type = 'a'").expect("valid in every release");
    assert!(filter.matches(&event("", "'a'", "", &[])) && !filter.matches(&event("", "a", "", &[])));
}

#[test]
fn a_filter_covers_those_with_fewer_values_or_more_conditions() {
    for (wide, narrow) in [
        ("type in (a, b)", "type = a"),
        ("type in (a, b, c)", "type in (c, a)"),
        ("type = a", "type = a and header.urgent"),
        ("header.to", "header.to matches a.*"),
        ("type matches order.*", "type in (order.paid, order.sent)"),
        ("type matches (a.*, b.#)", "type matches a.*"),
        ("subject = eu/*", "subject = eu/de/*"),
    ] {
        let wide = Filter::parse(wide).expect(wide);
        let narrow = Filter::parse(narrow).expect(narrow);
        assert!(wide.covers(&narrow) && wide.covers(&wide) && !narrow.covers(&wide), "{wide} and {narrow}");
    }
}

#[test]
fn errors_name_the_problem_and_its_position() {
    let many = ["key = a"; FILTER_CONDITIONS_MAX + 1].join(" and ");
    let long = format!("key = {}", "é".repeat(FILTER_BYTES_MAX));
    let wordy = format!("key matches {} and type matches a", ["a"; FILTER_WORDS_MAX].join("."));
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
        ("type = a or type = b", 10, "list alternatives as in `type in (a, b)`"),
        ("type like a", 5, "`in (A, B)` and `matches PATTERN`"),
        ("type in ()", 10, "a value is missing"),
        ("type in (a,)", 12, "a value is missing"),
        ("type in (a b)", 12, "`,` or `)` is missing"),
        ("type in (a", 11, "`,` or `)` is missing"),
        ("type in ('warning', 'error')", 10, "a value that begins with ' needs double quotes"),
        ("type matches 'order.*'", 14, "a value that begins with '"),
        ("type matches lazy.>", 14, "`>` is not a wildcard"),
        ("type in [a]", 9, "a value that begins with ["),
        ("type in a, b", 11, "a list needs parentheses"),
        ("header.a matches", 17, "a pattern is missing"),
        ("type matches (a, eu/#)", 18, "`#` must be a whole word"),
        (&wordy, 158, "more than 64 words"),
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

/// A naive reference implementation of word patterns.
fn has_words(pattern: &[&str], text: &[&str]) -> bool {
    let chars = |text: &str| text.chars().collect::<Vec<_>>();
    match (pattern.split_first(), text.split_first()) {
        (None, _) => text.is_empty(),
        (Some((&"#", rest)), _) => (0..=text.len()).any(|from| has_words(rest, &text[from..])),
        (Some((one, rest)), Some((other, behind))) => like(&chars(one), &chars(other)) && has_words(rest, behind),
        (Some(_), None) => false,
    }
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof!["[ab]{1,2}", "[ab =\"\\\\*é.,()#']{0,3}"]
}

fn pattern() -> impl Strategy<Value = WordPattern> {
    let word = prop_oneof!["[ab*#]", "[ab =\"\\\\*é,()']{0,3}"];
    vec(word, 0..4).prop_map(|words| {
        let mut words_left = FILTER_WORDS_MAX;
        WordPattern::parse(&words.join("."), &mut words_left).expect("a valid pattern")
    })
}

fn condition() -> impl Strategy<Value = Condition> {
    let field = prop_oneof![Just(Field::Type), Just(Field::Key), Just(Field::Subject), value().prop_map(Field::Header)];
    let test = prop_oneof![
        value().prop_map(Test::Equals),
        btree_set(value(), 1..4).prop_map(Test::In),
        btree_set(pattern(), 1..4).prop_map(Test::Matches),
    ];
    prop_oneof![
        4 => (field, test).prop_map(|(field, test)| Condition { field, test }),
        1 => value().prop_map(|name| Condition { field: Field::Header(name), test: Test::Present }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn word_patterns_match_the_reference(pattern in vec("[ab*#]|#|a\\*|\\*b", 0..6), text in vec("[ab]{1,2}", 0..7)) {
        let filter = Filter::parse(&format!("type matches \"{}\"", pattern.join("."))).expect("valid");
        let found = filter.matches(&event("", &text.join("."), "", &[]));
        let pattern: Vec<&str> = pattern.iter().map(String::as_str).collect();
        let text: Vec<&str> = text.iter().map(String::as_str).collect();
        prop_assert_eq!(found, has_words(&pattern, &text));
    }

    #[test]
    fn a_list_matches_if_one_of_its_values_does(
        field in prop_oneof![Just(Field::Type), Just(Field::Key), Just(Field::Subject), Just(Field::Header("h".into()))],
        values in btree_set(value(), 1..4),
        found in value(),
    ) {
        let event = event(&found, &found, &found, &[("h", &found)]);
        let holds = |test| Condition { field: field.clone(), test }.matches(&event);
        prop_assert_eq!(holds(Test::In(values.clone())), values.into_iter().any(|value| holds(Test::Equals(value))));
    }

    #[test]
    fn a_covering_filter_loses_no_event(
        field in prop_oneof![Just("type"), Just("subject"), Just("header.h")],
        tests in vec("= [ab.*]{1,2}|(in|matches) \\([ab.*]{1,3}(, [ab#*])?\\)", 8),
        texts in vec("[ab.*]{0,4}", 16),
    ) {
        let parse = |test| Filter::parse(&format!("{field} {test}")).expect("valid");
        let filters: Vec<Filter> = tests.iter().map(parse).collect();
        for text in &texts {
            let event = event("", text, text, &[("h", text)]);
            for narrow in filters.iter().filter(|filter| filter.matches(&event)) {
                prop_assert!(filters.iter().all(|wide| !wide.covers(narrow) || wide.matches(&event)));
            }
        }
    }

    #[test]
    fn globs_match_the_reference(pattern in "[ab*é]{0,6}", text in "[abé]{0,8}") {
        let chars = |text: &str| text.chars().collect::<Vec<_>>();
        prop_assert_eq!(glob::matches(&pattern, &text), like(&chars(&pattern), &chars(&text)));
    }

    #[test]
    fn formatting_round_trips(conditions in vec(condition(), 1..5)) {
        let filter = Filter { conditions };
        prop_assert_eq!(Filter::parse(&filter.to_string()), Ok(filter));
    }

    /// The envelope check never excludes a matching event.
    #[test]
    fn pick_selects_exactly_the_matching_events(
        conditions in vec(condition(), 1..3),
        events in vec((value(), value(), value(), value(), value()), 1..20),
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
    let seeds = [
        "type = a and subject = eu/* and header.\"a b\" = \"\\\"\"",
        "header.x and key=\"é\"",
        "type in (a, \"b,\") and key matches (a.*, #.b) and header.x matches #",
    ];
    weft_fuzz::run(&seeds.map(|seed| seed.as_bytes().to_vec()), |input| {
        let text = String::from_utf8_lossy(input);
        assert!(text.is_empty() || Filter::check(&text).is_err() || Filter::parse(&text).is_ok());
        if let Ok(filter) = Filter::parse(&text) {
            filter.matches(&event("a.b", "a", "", &[("x", "a..b")]));
            assert_eq!(Filter::parse(&filter.to_string()), Ok(filter));
        }
    });
}
