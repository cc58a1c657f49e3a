//! JSON Schema as people write it: identifiers, patterns, recursion and byte order marks.

use super::*;

#[test]
fn applies_a_relative_id_once() {
    let schema = of_json(&json!({
        "$ref": "a/x.json",
        "$defs": {"x": {"$id": "a/x.json", "$ref": "y.json"}, "y": {"$id": "a/y.json", "type": "number"}},
    }));
    assert_eq!(schema.check("", b"1"), Ok(()));
    assert!(schema.check("", b"\"1\"").is_err());

    let by_pointer = of_json(&json!({
        "$id": "shop/order.json",
        "properties": {"total": {"$ref": "#/$defs/x"}, "next": {"$ref": "#"}},
        "$defs": {"x": {"$id": "a/x.json", "$ref": "y.json"}, "y": {"$id": "a/y.json", "type": "number"}},
    }));
    assert_eq!(by_pointer.check("", br#"{"next": {"total": 1}}"#), Ok(()));
    assert!(by_pointer.check("", br#"{"next": {"total": "1"}}"#).is_err());
}

#[test]
fn accepts_patterns_that_javascript_accepts() {
    // The pattern, a match and a mismatch.
    let cases = [
        (r"^[\w-.]+$", "a-b.c", "a/b"),
        (r"^[.-\d]+$", "1-2.3", "1/2"),
        (r"^[\s-_]+$", " -_", "A"),
        (r"^[^]+$", "a\nb", ""),
        (r"^a[]?$", "a", "a]"),
        (r"^{[a-z]+}$", "{id}", "id"),
        (r"^a{,2}$", "a{,2}", "aa"),
        (r"^[\b]\0$", "\u{8}\0", "b0"),
        (r"^[a-c]{2}-\p{Lu}$", "ab-É", "ab-é"),
    ];
    for draft in ["https://json-schema.org/draft/2020-12/schema", "http://json-schema.org/draft-07/schema#"] {
        for (pattern, good, bad) in cases {
            let values = of_json(&json!({"$schema": draft, "pattern": pattern}));
            let names = of_json(
                &json!({"$schema": draft, "patternProperties": {pattern: true}, "additionalProperties": false}),
            );
            for (text, is_valid) in [(good, true), (bad, false)] {
                let is_accepted = |schema: &Schema, data: Value| schema.check("", data.to_string().as_bytes()).is_ok();
                assert_eq!(is_accepted(&values, json!(text)), is_valid, "{pattern} on {text:?}");
                assert_eq!(is_accepted(&names, json!({text: 1})), is_valid, "{pattern} on the name {text:?}");
            }
        }
    }
    let version = |length: u32| of_json(&json!({"type": "string", "pattern": r"^[\w-.]+$", "maxLength": length}));
    assert_eq!(version(9).may_follow(&version(5), Compatibility::Backward), Ok(()));
    assert!(error_text(version(5).may_follow(&version(9), Compatibility::Backward)).contains("maxLength"));
}

#[test]
fn allows_an_optional_property_in_a_recursive_object() {
    let node = |reference: &str, has_note: bool| {
        let mut properties = json!({
            "kind": {"const": "node"},
            "children": {"type": "array", "items": {"$ref": reference}},
            "parent": {"oneOf": [{"type": "null"}, {"$ref": reference}]},
        });
        if has_note {
            properties["note"] = json!({"type": "string"});
        }
        json!({"type": "object", "required": ["kind"], "additionalProperties": false, "properties": properties})
    };
    let leaf = json!({"type": "object", "required": ["kind"], "properties": {"kind": {"const": "leaf"}}});
    let defined = |body: Value| json!({"$ref": "#/$defs/a", "$defs": {"a": body}});
    let forms: [&dyn Fn(bool) -> Value; 3] = [
        &|has_note| node("#", has_note),
        &|has_note| defined(node("#/$defs/a", has_note)),
        &|has_note| json!({"$ref": "#/$defs/a", "$defs": {"a": node("#/$defs/b", has_note), "b": {"oneOf": [leaf, node("#/$defs/a", has_note)]}}}),
    ];
    for form in forms {
        let old = of_json(&form(false));
        let new = of_json(&form(true));
        assert_eq!(new.may_follow(&old, Compatibility::Backward), Ok(()), "{}", form(true));
        assert!(new.may_follow(&old, Compatibility::Forward).is_err(), "{}", form(true));
    }
}

#[test]
fn ignores_a_byte_order_mark() {
    let schema = Schema::json("\u{FEFF}{\"type\":\"object\"}".as_bytes(), Origin::New).expect("the mark is ignored");
    assert_eq!(schema.check("", "\u{FEFF}{}".as_bytes()), Ok(()));
    assert_eq!(order("int32 a = 1;").check("application/json", "\u{FEFF}{\"a\":1}".as_bytes()), Ok(()));
    let description = "\u{FEFF}{\"structs\":[{\"name\":\"A\",\"fields\":[]}]}";
    let thrift = Schema::thrift(description.as_bytes(), "A").expect("the mark is ignored");
    assert_eq!(thrift.check("application/json", "\u{FEFF}{}".as_bytes()), Ok(()));
}

/// Schemas whose nested values can refer back to the root.
fn recursive_schemas() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!(true)),
        prop::sample::select(vec!["string", "integer", "number", "object"]).prop_map(|it| json!({"type": it})),
        (0..3).prop_map(|it| json!({"minimum": it})),
        (0..3).prop_map(|it| json!({"const": it})),
    ];
    leaf.prop_recursive(2, 6, 2, |inner| {
        let nested = prop_oneof![Just(json!({"$ref": "#"})), inner.clone()];
        let properties = prop::collection::btree_map("[ab]", nested.clone(), 0..3);
        let required = prop::collection::btree_set("[ab]", 0..2);
        let combinators = prop::sample::select(vec!["anyOf", "oneOf", "allOf"]);
        prop_oneof![
            (properties.clone(), required, any::<bool>()).prop_map(|(properties, required, is_open)| {
                json!({"type": "object", "properties": properties, "required": required, "additionalProperties": is_open})
            }),
            (properties, nested.clone()).prop_map(|(properties, matched)| {
                json!({"properties": properties, "patternProperties": {"a": matched}, "additionalProperties": false})
            }),
            nested.prop_map(|items| json!({"items": items})),
            (combinators, prop::collection::vec(inner.clone(), 2)).prop_map(|(keyword, all)| json!({keyword: all})),
            inner.clone().prop_map(|inner| json!({"not": inner})),
            (inner.clone(), inner).prop_map(|(test, then)| json!({"if": test, "then": then})),
        ]
    })
}

/// Replaces the `index`th subschema that has no further subschemas.
fn replace_leaf(schema: &mut Value, index: &mut Option<usize>, replacement: &Value) {
    let is_leaf = schema.is_boolean()
        || schema.as_object().is_some_and(|keywords| {
            keywords.len() == 1 && ["type", "minimum", "const", "$ref"].iter().any(|it| keywords.contains_key(*it))
        });
    match schema {
        _ if is_leaf => {
            if *index == Some(0) {
                *schema = replacement.clone();
            }
            *index = index.and_then(|index| index.checked_sub(1));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| replace_leaf(item, index, replacement)),
        Value::Object(members) => members.values_mut().for_each(|member| replace_leaf(member, index, replacement)),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn compatible_recursive_versions_accept_old_data(
        old in recursive_schemas(),
        replacement in recursive_schemas(),
        index in 0..4_usize,
        data in prop::collection::vec(values(), 30),
    ) {
        let mut new = old.clone();
        replace_leaf(&mut new, &mut Some(index), &replacement);
        for (reader, writer) in [(&new, &old), (&old, &new)] {
            let reader = of_json(reader);
            let writer = of_json(writer);
            if reader.may_follow(&writer, Compatibility::Backward).is_ok() {
                for data in data.iter().map(Value::to_string) {
                    let is_valid = |schema: &Schema| schema.check("", data.as_bytes()).is_ok();
                    prop_assert!(!is_valid(&writer) || is_valid(&reader), "{} and {} on {}", old, new, data);
                }
            }
        }
    }

    #[test]
    fn patterns_match_as_in_the_regex_crate(
        pattern in r"\^?(([abé.]|\\b|\\w|\[\^a\]|\(a\|bé\|\)|\(a\*b\))([*+?]|\{2\}|\{0,2\})?){0,4}\$?",
        texts in prop::collection::vec("[abé \n]{0,5}", 10),
    ) {
        let source = json!({"pattern": pattern});
        let options = jsonschema::options().with_pattern_options(jsonschema::PatternOptions::regex());
        let library = options.build(&source).expect("the pattern is valid");
        let schema = of_json(&source);
        for text in texts.into_iter().map(Value::from) {
            prop_assert_eq!(schema.check("", text.to_string().as_bytes()).is_ok(), library.is_valid(&text), "{}", text);
        }
    }
}
