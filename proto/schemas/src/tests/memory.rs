//! Patterns and schema comparisons have bounded cost, or fail with the name of a limit.

use super::*;

const MIB: u64 = 1 << 20;

/// Runs `work`, and fails if it holds more than `bytes_max` at once.
#[track_caller]
fn within<T>(bytes_max: u64, work: impl FnOnce() -> T) -> T {
    let mut result = None;
    let peak = allocation_counter::measure(|| result = Some(work())).bytes_max;
    assert!(peak <= bytes_max, "it took {} MiB", peak / MIB);
    result.expect("the work has run")
}

/// An object with one property for each pattern.
fn with_patterns(patterns: impl Iterator<Item = String>) -> Value {
    let properties = patterns.enumerate().map(|(index, pattern)| (format!("p{index}"), json!({"pattern": pattern})));
    json!({"properties": properties.collect::<serde_json::Map<_, _>>()})
}

#[test]
fn pattern_matching_counts_towards_the_step_limit() {
    let pattern = "a[ab]{2000}c";
    let text = "ab".repeat(1_500);
    let values = of_json(&json!({"pattern": pattern}));
    assert!(error_text(values.check("", json!(text).to_string().as_bytes())).contains("schema_steps_max"));
    let names = of_json(&json!({"patternProperties": {pattern: false}}));
    assert!(error_text(names.check("", json!({text: 1}).to_string().as_bytes())).contains("schema_steps_max"));
    assert_eq!(values.check("", json!(format!("a{}c", "b".repeat(2_000))).to_string().as_bytes()), Ok(()));
}

#[test]
fn large_patterns_that_match_in_linear_time_work() {
    let text = json!(format!("{}.", "a".repeat(1_900))).to_string();
    for pattern in [r"^[a-z]{1,2000}\.$", r"^.{1,65535}$", r"^[\p{L}.]{1,2000}$", r"^([a-z]+)*\.$"] {
        assert_eq!(of_json(&json!({"pattern": pattern})).check("", text.as_bytes()), Ok(()), "{pattern}");
    }
}

#[test]
fn patterns_of_a_schema_share_a_memory_limit() {
    let large = || (0..60).map(|index| format!("(a{{1000}}){{20}}b{index}"));
    let names: serde_json::Map<_, _> = large().map(|pattern| (pattern, json!(true))).collect();
    let schemas = [
        with_patterns(large()),
        json!({"patternProperties": names}),
        json!({"pattern": r"\p{L}".repeat(4_000)}),
        json!({"pattern": r"\s".repeat(20_000)}),
    ];
    for schema in schemas {
        let fault = within(32 * MIB, || Schema::json(schema.to_string().as_bytes(), Origin::New).map(drop));
        assert!(error_text(fault).contains("schema_patterns_bytes_max"));
    }
    let repeated = with_patterns((0..1_000).map(|_| "(a{1000}){20}b".to_owned()));
    within(32 * MIB, || of_json(&repeated));
}

/// `factors` unions of `width` objects, which all apply to one value.
fn product_of_unions(factors: usize, width: usize) -> Value {
    let branch = |factor, index| json!({"required": [format!("p{factor}_{index}")]});
    let union = |factor| json!({"anyOf": (0..width).map(|index| branch(factor, index)).collect::<Vec<_>>()});
    json!({"type": "object", "allOf": (0..factors).map(union).collect::<Vec<_>>()})
}

#[test]
fn comparing_products_of_alternatives_is_bounded() {
    let old = of_json(&product_of_unions(5, 5));
    let wider = of_json(&product_of_unions(5, 6));
    assert_eq!(within(16 * MIB, || wider.may_follow(&old, Compatibility::Backward)), Ok(()));
    let fault = within(16 * MIB, || wider.may_follow(&old, Compatibility::Forward));
    assert!(error_text(fault).contains("schema_alternatives_max"));
}

#[test]
fn examples_in_errors_stay_small() {
    let nested = |kind: &str| {
        let array = |items| json!({"type": "array", "minItems": 40, "items": items});
        of_json(
            &json!({"required": ["a"], "properties": {"a": array(array(array(json!({"const": "x".repeat(1_000)}))))}, "type": kind}),
        )
    };
    let old = nested("object");
    let new = nested("string");
    assert!(within(16 * MIB, || new.may_follow(&old, Compatibility::Backward)).is_err());
}

#[test]
fn comparing_cycles_of_different_lengths_is_bounded() {
    let thrift = |length: usize| {
        let structs = (0..length).map(|index| {
            let next = json!({"class": format!("S{}", (index + 1) % length)});
            json!({"name": format!("S{index}"), "fields": [{"key": 1, "name": "next", "typeId": "struct", "type": next}]})
        });
        Schema::thrift(json!({"structs": structs.collect::<Vec<_>>()}).to_string().as_bytes(), "S0")
            .expect("it is valid")
    };
    let fault = within(64 * MIB, || thrift(230).may_follow(&thrift(231), Compatibility::Backward));
    assert!(error_text(fault).contains("schema_comparison_steps_max"));

    let protobuf = |length: usize| {
        let messages: String =
            (0..length).map(|index| format!("message M{index} {{ M{} next = 1; }}", (index + 1) % length)).collect();
        Schema::protobuf(&descriptors(&format!("syntax = \"proto3\"; {messages}")), "M0", Origin::New)
            .expect("it is valid")
    };
    let fault = within(64 * MIB, || protobuf(230).may_follow(&protobuf(231), Compatibility::Backward));
    assert!(error_text(fault).contains("schema_comparison_steps_max"));
}

#[test]
fn long_protobuf_names_are_rejected() {
    let message =
        |index| prost_reflect::prost_types::DescriptorProto { name: Some(format!("M{index}")), ..Default::default() };
    let package = "p".repeat(20_000);
    let file = FileDescriptorProto {
        name: Some("a.proto".into()),
        package: Some(package.clone()),
        message_type: (0..1_000).map(message).collect(),
        ..FileDescriptorProto::default()
    };
    let descriptors = FileDescriptorSet { file: vec![file] }.encode_to_vec();
    let fault = within(16 * MIB, || Schema::protobuf(&descriptors, &format!("{package}.M0"), Origin::New).map(drop));
    assert!(error_text(fault).contains("schema_name_bytes_max"));
}

#[test]
fn registered_schemas_are_exempt_from_the_pattern_limit() {
    let source = with_patterns((0..40).map(|index| format!("^{}{index}$", r"\s?".repeat(110)))).to_string();
    assert!(error_text(Schema::json(source.as_bytes(), Origin::New).map(drop)).contains("schema_patterns_bytes_max"));
    let schema = Schema::json(source.as_bytes(), Origin::Registered).expect("it keeps working");
    assert_eq!(schema.check("", br#"{"p39": " 39"}"#), Ok(()));
    assert!(schema.check("", br#"{"p39": "40"}"#).is_err());
}

#[test]
fn an_allowance_never_changes_the_result() {
    let schema = of_json(&json!({"items": {"pattern": "^a+$"}}));
    for data in [&br#"["aaa", "aaaa"]"#[..], br#"["aaa", "aaab"]"#] {
        let results: Vec<_> = (0..300).map(|mut allowance| schema.check_within("", data, &mut allowance)).collect();
        assert!(results[data.len() + 5].is_none() && results[299].is_some());
        assert!(results.into_iter().flatten().all(|result| result == schema.check("", data)));
    }
}
