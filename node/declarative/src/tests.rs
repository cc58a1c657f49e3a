//! Every value is read back as it was written.

use std::fmt::Debug;

use weft_common::rng::SeededRng;
use weft_proto::v1::{KeyOwnership, Policy, SplitTarget, Subset};

use super::syntax::{Milliseconds, Size, Syntax, Table, Text};
use super::*;

/// Writes a value into a document, and checks that TOML and JSON both return it.
fn assert_round_trip<T: Debug + PartialEq>(syntax: &dyn Syntax<T>, value: &T) {
    let document = vec![("key".to_owned(), syntax.write(value).into())];
    for text in [render_document(&document), to_json(&Value::Table(document)).to_string()] {
        let Value::Table(entries) = parse_document(&text).expect(&text).value else { panic!("{text}") };
        assert_eq!(syntax.read(&entries[0].1).as_ref(), Ok(value), "{text}");
    }
}

fn awkward_text(rng: &mut SeededRng) -> String {
    const PIECES: [&str; 16] =
        ["a", "'", "'''", "\"", "\\", "\n", "\r", "\t", " ", ",", "=", ":", "#", "ü", "\u{7f}", "\u{202e}"];
    (0..rng.below(8)).map(|_| PIECES[rng.below(16) as usize]).collect()
}

#[test]
fn values_survive_a_round_trip() {
    let mut rng = SeededRng::new(1);
    for _ in 0..1_000 {
        assert_round_trip(&Text, &awkward_text(&mut rng));
        let amount = (rng.draw() >> rng.below(64)) << rng.below(41);
        assert_round_trip(&Size, &amount);
        assert_round_trip(&Milliseconds, &(rng.below(100_000) * [1, 1_000, 3_600_000][rng.below(3) as usize]));

        let subset = Some(Subset { metadata: [(awkward_text(&mut rng), awkward_text(&mut rng))].into() });
        let policy = Policy {
            split: vec![SplitTarget { subset, percent: rng.below(101) as u32 }],
            split_fallback: [None, Some(false), Some(true)][rng.below(3) as usize],
            ownership: Some(KeyOwnership { drain_timeout_ms: rng.below(9_000) as u32, ..KeyOwnership::default() }),
            durable: Some(weft_proto::v1::DurableCalls {
                idempotency_window_ms: rng.below(9_000) as u32,
                queue_ttl_ms: rng.below(9_000) as u32,
                queue_disabled: rng.below(2) == 0,
                keys_max: rng.below(9) as u32,
                caller_headers: vec!["x-user".into()],
                caller_cookie: "SID".into(),
                caller_claim: "sub".into(),
                not_run_statuses: vec!["429".into(), "503+retry-after".into()],
            }),
            ..Policy::default()
        };
        assert_round_trip(&Table, &policy);
    }
}

#[test]
fn documents_end_at_separators_and_after_json_objects() {
    let split = |text| split_documents(text).iter().map(|it| (it.first_line, it.text.trim())).collect::<Vec<_>>();
    assert_eq!(split("---\na = 1 # it's\n--- # next\n\n---\nb = 2"), [(2, "a = 1 # it's"), (6, "b = 2")]);
    assert_eq!(split("{\"a\": {\"b\": \"}\"}}{}\na = { b = 1 }\nc = 2").len(), 3);
    assert_eq!(split("b = 2\n----\n"), [(1, "b = 2\n----")]);
    assert_eq!(split("a = \"\"\"\\\"\"\"\n---\n\"\"\"\"\n---\nb = 'x\n---\nc = \"\\é").len(), 3);
}

#[test]
fn separators_in_strings_do_not_split_a_document() {
    let mut rng = SeededRng::new(2);
    for _ in 0..1_000 {
        let text = format!("{}\n---\n{}", awkward_text(&mut rng), awkward_text(&mut rng));
        let document = vec![("key".to_owned(), Text.write(&text).into())];
        let parts = [render_document(&document), to_json(&Value::Table(document)).to_string()];
        let joined = format!("{0}---\n{1}\n{0}", parts[0], parts[1]);
        let found: Vec<&str> = split_documents(&joined).iter().map(|it| it.text.trim()).collect();
        assert_eq!(found, [parts[0].trim(), &parts[1], parts[0].trim()]);
        // Malformed text must not be cut inside a character.
        drop(split_documents(&text));
    }
}

#[test]
fn a_whole_number_may_have_a_zero_fraction() {
    let read = |number: f64| -> Option<u32> { syntax::Number.read(&Value::Float(number).into()).ok() };
    assert_eq!([2.0, 2.5, -1.0, f64::NAN].map(read), [Some(2), None, None, None]);
}

#[test]
fn durations_need_a_unit_and_must_fit() {
    let cases = [
        ("5s", Some(5_000)),
        ("'1h 30m'", Some(5_400_000)),
        ("1.5s", Some(1_500)),
        ("0", Some(0)),
        ("5", None),
        ("-5s", None),
        ("1,5s", None),
        ("500us", None),
        ("50d", None),
    ];
    for (text, expected) in cases {
        let ms: Option<u32> = Milliseconds.read(&parse_annotation(text).unwrap()).ok();
        assert_eq!(ms, expected, "{text}");
    }
}

#[test]
fn deep_nesting_is_an_error() {
    let texts =
        [format!("a = {}", "[".repeat(20_000)), "{\"a\":".repeat(20_000), format!("{}a = 1", "a.".repeat(20_000))];
    for text in texts {
        assert!(parse_document(&text).is_err(), "{text:.20}");
    }
}
