//! Examples of `kubectl`'s rules, and round trips.

use serde_json::{Value, json};
use weft_common::rng::SeededRng;

use super::*;

const SAMPLE: &str = "---
# empty
---
a: &a {mode: 0440, b: no}\r
b: {<<: *a, b: 'no'}
9000: [1_000, 1e3,
1.2.3, !!str 7, 0:1
]
c: |
  ---
d:
";

#[test]
fn reads_as_kubectl_does() {
    let expected = json!({
        "a": {"mode": 288, "b": false}, "b": {"mode": 288, "b": "no"},
        "9000": [1000, 1000.0, "1.2.3", "7", "0:1"], "c": "---\n", "d": null,
    });
    assert_eq!(documents(SAMPLE).unwrap(), [expected]);
    assert_eq!(documents("{\"a\": 1}\n{}").unwrap(), [json!({"a": 1}), json!({})]);
}

#[test]
fn a_byte_order_mark_inside_a_document_is_rejected() {
    let error = format!("{:#}", documents("a: 1\n---\n\u{feff}b: 2\n").unwrap_err());
    assert!(error.contains("BOM") && error.contains("line 3"), "{error}");
}

#[test]
fn names_the_line_that_it_cannot_read() {
    let doubling: String = (0..40).map(|level| format!("- &a{} [*a{level}, *a{level}]\n", level + 1)).collect();
    let bomb = format!("- &a0 {}\n{doubling}", "x".repeat(10_000));
    for text in ["a: {{ .Values.a }}", "a: &a [*a]", "a: 'b", "kind: A\nkind: B", &"- ".repeat(200), &bomb] {
        assert!(format!("{:#}", documents(text).unwrap_err()).contains("line "), "{text}");
    }
}

fn random_text(rng: &mut SeededRng) -> String {
    let parts: Vec<_> = "no|a|0|7|e|.|-| |: |#|\n|---|\"|\\|<<|~|\u{85}|\u{2028}|\u{feff}|\0|é|😀".split('|').collect();
    (0..rng.below(4)).map(|_| parts[rng.below(parts.len() as u64) as usize]).collect()
}

fn random_value(rng: &mut SeededRng, depth: u64) -> Value {
    match rng.below(if depth == 0 { 4 } else { 8 }) {
        0 => json!([null, true, rng.roll()]),
        1 => (rng.draw() as i64).into(),
        2 | 3 => random_text(rng).into(),
        4 | 5 => (0..rng.below(4)).map(|_| random_value(rng, depth - 1)).collect(),
        _ => (0..rng.below(4)).map(|_| (random_text(rng), random_value(rng, depth - 1))).collect(),
    }
}

#[test]
fn every_value_survives_a_round_trip() {
    for seed in 0..1_000 {
        let value = random_value(&mut SeededRng::new(seed), 4);
        assert_eq!(documents(&document(&value)).unwrap(), [value], "seed {seed}");
    }
}

#[test]
fn fuzz_documents() {
    weft_fuzz::run(&[SAMPLE.into()], |input| drop(documents(&String::from_utf8_lossy(input))));
}
