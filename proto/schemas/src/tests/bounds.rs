//! Validation time is bounded for every schema and event.

use super::*;

/// A schema of definitions, whose root is `a`.
fn of_definitions(definitions: Value) -> Value {
    json!({"$defs": definitions, "$ref": "#/$defs/a"})
}

/// Data of many levels: `{"x": {"x": ... 1}}`.
fn nested(levels: usize) -> String {
    format!("{}1{}", r#"{"x":"#.repeat(levels), "}".repeat(levels))
}

#[test]
fn multiply_recursive_schemas_validate_in_bounded_steps() {
    let x = json!({"x": {"$ref": "#/$defs/a"}});
    let both = |kind: &str| {
        of_definitions(json!({"a": {kind: [
            {"type": "object", "properties": x, "required": ["y"]},
            {"type": "object", "properties": x, "required": ["z"]},
        ]}}))
    };
    for schema in [both("anyOf"), both("oneOf"), both("allOf")] {
        let schema = of_json(&schema);
        for levels in [3, 30, 100] {
            assert!(schema.check("", nested(levels).as_bytes()).is_err(), "{levels}");
        }
        assert!(error_text(schema.check("", nested(3).as_bytes())).len() > 20);
    }
    // `unevaluatedProperties` evaluates each level twice, which is exponential in the depth.
    let unevaluated = of_definitions(json!({"a": {
        "anyOf": [{"properties": x}, {"patternProperties": {"x": {"$ref": "#/$defs/a"}}}], "unevaluatedProperties": false
    }}));
    drop(of_json(&unevaluated).check("", nested(100).as_bytes()));
}

#[test]
fn step_and_depth_errors_name_their_limit() {
    let alternatives: Vec<_> = (0..900).map(|n| json!({"not": {"const": n}})).collect();
    let schema = of_json(&json!({"items": {"allOf": alternatives}}));
    assert_eq!(schema.check("", b"[1000, 1001]"), Ok(()));
    let many = format!("[{}1000]", "1000,".repeat(10_000));
    assert!(error_text(schema.check("", many.as_bytes())).contains("schema_steps_max"));
    let deep =
        of_json(&json!({"anyOf": [{"allOf": [{"anyOf": [{"allOf": [{"anyOf": [{"allOf": [{"anyOf": [{"allOf": [{
            "anyOf": [{"minProperties": 1}]
        }]}]}]}]}]}]}]}]}));
    assert_eq!(deep.check("", nested(40).as_bytes()), Ok(()));
    assert!(error_text(deep.check("", nested(120).as_bytes())).contains("levels"));
}

#[test]
fn parsing_a_regex_in_an_event_counts_as_steps() {
    let schema = of_json(&json!({"$schema": "http://json-schema.org/draft-07/schema#", "format": "regex"}));
    let check = |groups: usize| {
        let regex = (0..groups).map(|index| format!("(?<a{index}>)")).collect::<Vec<_>>().concat();
        schema.check("", Value::from(regex).to_string().as_bytes())
    };
    assert_eq!(check(100), Ok(()));
    assert!(error_text(check(5_000)).contains("schema_steps_max"));
}

#[test]
fn rejects_expensive_schemas() {
    let refused = |schema: Value, part: &str| {
        let fault = Schema::json(schema.to_string().as_bytes(), Origin::New).expect_err("it is refused").to_string();
        assert!(fault.contains(part), "{fault}");
    };
    refused(json!({"$ref": "#"}), "refers back to itself");
    refused(of_definitions(json!({"a": {"$ref": "#/$defs/b"}, "b": {"not": {"$ref": "#/$defs/a"}}})), "back to itself");
    refused(json!({"$dynamicRef": "#a", "$dynamicAnchor": "a"}), "use $ref");
    let doubling = |next: &dyn Fn(usize) -> Value, levels: usize| {
        let mut all: serde_json::Map<String, Value> =
            (1..levels).map(|level| (format!("a{level}"), next(level))).collect();
        all.insert("a".to_owned(), next(0));
        all.insert(format!("a{levels}"), json!(true));
        of_definitions(all.into())
    };
    let twice = |level: usize| json!({"allOf": [{"$ref": format!("#/$defs/a{}", level + 1)}, {"$ref": format!("#/$defs/a{}", level + 1)}]});
    refused(doubling(&twice, 30), "subschemas of it apply to the same value");
    refused(
        doubling(&|level| json!({"$ref": format!("#/$defs/a{}", level + 1)}), 100),
        "levels of it apply to the same value",
    );
}

#[test]
fn ordinary_recursion_works() {
    let tree = of_definitions(json!({"a": {
        "type": "object", "required": ["name"], "additionalProperties": false,
        "properties": {"name": {"type": "string"}, "children": {"type": "array", "items": {"$ref": "#/$defs/a"}}},
    }}));
    let tree = of_json(&tree);
    assert_eq!(tree.check("", br#"{"name": "a", "children": [{"name": "b", "children": []}, {"name": "c"}]}"#), Ok(()));
    let wrong =
        tree.check("", br#"{"name": "a", "children": [{"name": "b", "children": [{}]}]}"#).expect_err("no name");
    assert_eq!(wrong.path, "/children/0/children/0");
    let list =
        of_json(&json!({"properties": {"next": {"anyOf": [{"type": "null"}, {"$ref": "#"}]}}, "required": ["next"]}));
    let long = format!("{}null{}", r#"{"next": "#.repeat(100), "}".repeat(100));
    assert_eq!(list.check("", long.as_bytes()), Ok(()));
    let binary = |op: &str| {
        let side = json!({"$ref": "#/$defs/a"});
        json!({"type": "object", "properties": {"op": {"const": op}, "left": side, "right": side}, "required": ["op", "left", "right"]})
    };
    let syntax = of_json(&of_definitions(json!({"a": {"oneOf": [{"type": "number"}, binary("+"), binary("*")]}})));
    let mut sum = json!(1);
    for level in 0..12 {
        sum = json!({"op": if level % 2 == 0 { "+" } else { "*" }, "left": sum, "right": 2});
    }
    assert_eq!(syntax.check("", sum.to_string().as_bytes()), Ok(()));
    assert!(syntax.check("", br#"{"op": "-", "left": 1, "right": 2}"#).is_err());
}

#[test]
fn references_are_followed_as_the_validator_does() {
    let schema = json!({
        "$id": "https://example.com/order.json", "properties": {"item": {"$ref": "item.json"}, "total": {"$ref": "#sum"}},
        "$defs": {"item": {"$id": "item.json", "$ref": "#/$defs/name", "$defs": {"name": {"type": "string"}}},
                  "total": {"$anchor": "sum", "type": "number"}},
    });
    let schema = of_json(&schema);
    assert_eq!(schema.check("", br#"{"item": "tea", "total": 1}"#), Ok(()));
    assert_eq!(schema.check("", br#"{"item": 1}"#).expect_err("no string").path, "/item");
}

/// Schemas of three definitions that refer to each other in every way.
fn hostile() -> impl Strategy<Value = Value> {
    let reference =
        prop::sample::select(vec!["a", "b", "c"]).prop_map(|name| json!({"$ref": format!("#/$defs/{name}")}));
    let leaf =
        prop_oneof![Just(json!(true)), Just(json!({"type": "object"})), Just(json!({"required": ["x"]})), reference];
    let part = leaf.prop_recursive(3, 10, 3, |inner| {
        let some = prop::collection::vec(inner.clone(), 1..3);
        prop_oneof![
            (prop::sample::select(vec!["anyOf", "allOf", "oneOf"]), some).prop_map(|(kind, all)| json!({kind: all})),
            (inner.clone(), any::<bool>())
                .prop_map(|(x, closed)| json!({"properties": {"x": x}, "unevaluatedProperties": !closed})),
            (inner.clone(), inner.clone())
                .prop_map(|(x, more)| json!({"patternProperties": {"x": x}, "additionalProperties": more})),
            (inner.clone(), inner.clone())
                .prop_map(|(test, then)| json!({"if": test, "then": {"properties": {"x": then}}})),
            inner.prop_map(|inner| json!({"not": inner})),
        ]
    });
    (part.clone(), part.clone(), part).prop_map(|(a, b, c)| of_definitions(json!({"a": a, "b": b, "c": c})))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Step counting does not change results, and validation of deep data terminates.
    #[test]
    fn hostile_schemas_are_refused_or_checked_in_few_steps(source in hostile()) {
        if let Ok(schema) = Schema::json(source.to_string().as_bytes(), Origin::New) {
            let library = jsonschema::validator_for(&source).expect("it was built before");
            for levels in 0..4 {
                let data = nested(levels);
                let value = serde_json::from_str(&data).expect("it is JSON");
                prop_assert_eq!(schema.check("", data.as_bytes()).is_ok(), library.is_valid(&value), "{}", data);
            }
            drop(schema.check("", nested(60).as_bytes()));
        }
    }
}
