//! Validation and compatibility tests, and their shared helpers.

use proptest::prelude::*;
use prost::Message;
use prost_reflect::prost_types::{FileDescriptorProto, FileDescriptorSet};
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage, Value as Field};
use serde_json::{Value, json};

use super::*;

mod bounds;
mod changes;
mod json_schema;
mod memory;
mod protobuf;
mod thrift;

fn of_json(schema: &Value) -> Schema {
    Schema::json(schema.to_string().as_bytes(), Origin::New).expect("it is a schema")
}

fn descriptors(source: &str) -> Vec<u8> {
    let file = protox::file::File::from_source("shop.proto", source).expect("it is a .proto file");
    let mut compiler = protox::Compiler::with_file_resolver(Only(file));
    compiler.include_imports(true).open_file("shop.proto").expect("it compiles").encode_file_descriptor_set()
}

/// Resolves every file name to the same file.
struct Only(protox::file::File);

impl protox::file::FileResolver for Only {
    fn open_file(&self, _: &str) -> Result<protox::file::File, protox::Error> {
        Ok(protox::file::File::from_file_descriptor_proto(self.0.file_descriptor_proto().clone()))
    }
}

/// The message `Order` with these fields, beside two others.
fn order(fields: &str) -> Schema {
    let source = format!(
        "syntax = \"proto3\"; package shop;
         message Order {{ {fields} }}
         message Item {{ string name = 1; reserved 2; }}
         enum State {{ OPEN = 0; PAID = 1; }}"
    );
    Schema::protobuf(&descriptors(&source), "shop.Order", Origin::New).expect("it is a schema")
}

fn message(schema: &Schema) -> MessageDescriptor {
    let Kind::Protobuf(schema) = &schema.0 else { panic!("not a protobuf schema") };
    schema.message().clone()
}

fn error_text(result: Result<(), FieldError>) -> String {
    result.expect_err("it is refused").to_string()
}

#[test]
fn json_must_be_valid() {
    let schema = of_json(&json!({"type": "object", "properties": {"a/b": {"items": {"type": "integer"}}}}));
    for content_type in ["", "application/json", "Application/JSON; charset=utf-8", "application/order+json"] {
        assert_eq!(schema.check(content_type, br#"{"a/b": [1, 2]}"#), Ok(()), "{content_type}");
    }
    let wrong = schema.check("", br#"{"a/b": [1, "secret"]}"#).expect_err("that is no integer");
    assert_eq!(wrong.path, "/a~1b/1");
    assert!(!wrong.reason.contains("secret"), "data stays out of logs: {}", wrong.reason);
    assert!(error_text(schema.check("", b"{")).contains("not valid JSON"));
    assert!(error_text(schema.check("application/protobuf", b"{}")).contains("use application/json"));
    assert!(error_text(schema.check("", &vec![b' '; DATA_BYTES_MAX + 1])).contains("limited to 1048576 bytes"));
}

#[test]
fn rejects_invalid_schemas() {
    let refused = |text: &str, part: &str| {
        let fault = Schema::json(text.as_bytes(), Origin::New).expect_err("it is refused").to_string();
        assert!(fault.contains(part), "{fault}");
    };
    refused("{", "not valid JSON");
    refused(r#"{"properties": {"a": {"type": "text"}}}"#, "/properties/a/type");
    refused(r#"{"$ref": "https://example.com/order.json"}"#, "example.com");
    refused(r#"{"pattern": "(?=a)b"}"#, "/pattern");
    let refused = |descriptors: &[u8], name: &str| {
        Schema::protobuf(descriptors, name, Origin::New).expect_err("it is refused").to_string()
    };
    assert!(refused(b"no", "shop.Order").contains("--include_imports"));
    let newer = FileDescriptorProto { syntax: Some("editions".into()), ..FileDescriptorProto::default() };
    let newer = FileDescriptorSet { file: vec![newer] }.encode_to_vec();
    assert!(refused(&newer, "Order").contains("use proto2 or proto3"));
    let descriptors = descriptors("syntax = \"proto3\"; package shop; message Order {}");
    assert!(refused(&descriptors, "Order").contains("descriptors have shop.Order"));
}

#[test]
fn protobuf_is_read_in_both_forms_and_has_no_unknown_fields() {
    let schema = order("int64 total = 1; repeated Item items = 2;");
    assert_eq!(schema.check("", &[8, 5, 18, 3, 10, 1, b'x']), Ok(()));
    assert_eq!(schema.check("application/json", br#"{"total": "5", "items": [{"name": "x"}]}"#), Ok(()));
    assert_eq!(schema.check("application/protobuf", &[18, 2, 16, 1]), Ok(()), "2 is reserved in Item");
    assert!(
        error_text(schema.check("", &[8, 5, 18, 0, 18, 2, 24, 1]))
            .starts_with("items[1]: shop.Item has no field of number 3")
    );
    assert!(error_text(schema.check("", b"{}")).contains("shop.Order"));
    assert!(error_text(schema.check("application/json", br#"{"items": [{"name": 5}]}"#)).starts_with("items[0].name"));
    assert!(error_text(schema.check("text/plain", b"")).contains("use application/protobuf"));
}

#[test]
fn json_schemas_are_compared_as_sets_of_values() {
    let object = |properties: Value, required: Value, more: Value| json!({"type": "object", "properties": properties, "required": required, "additionalProperties": more});
    let closed = |properties, required| object(properties, required, json!(false));
    let a = json!({"a": {"type": "string"}});
    let b = json!({"a": {"type": "string"}, "b": {"type": "integer"}});
    let items = |item: Value| json!({"items": {"properties": {"p": item}}});
    // The old schema, the new schema, (backward, forward) compatibility, and the path of the expected error.
    let cases = [
        (closed(a.clone(), json!([])), closed(b.clone(), json!([])), (true, false), "/properties/b"),
        (
            object(a.clone(), json!([]), json!(true)),
            object(b.clone(), json!([]), json!(true)),
            (false, true),
            "/properties/b",
        ),
        (closed(b.clone(), json!([])), closed(b.clone(), json!(["b"])), (false, true), "/required"),
        (json!({"type": "integer"}), json!({"type": "number"}), (true, false), "/type"),
        (items(json!({"enum": [1, 2]})), items(json!({"enum": [1]})), (false, true), "/items/properties/p/enum"),
        (
            items(json!({"maxLength": 5})),
            items(json!({"maxLength": 4})),
            (false, true),
            "/items/properties/p/maxLength",
        ),
        (json!({"title": "a"}), json!({"title": "b"}), (true, true), ""),
        (json!({"pattern": "a+"}), json!({"pattern": "a*"}), (false, false), "/pattern"),
        (json!({}), json!({"$schema": "http://json-schema.org/draft-07/schema#"}), (false, false), ""),
    ];
    for (old, new, (backward, forward), path) in cases {
        let follows = |rule| of_json(&new).may_follow(&of_json(&old), rule);
        let found = (follows(Compatibility::Backward), follows(Compatibility::Forward));
        assert_eq!((found.0.is_ok(), found.1.is_ok()), (backward, forward), "{old} -> {new}: {found:?}");
        assert_eq!(follows(Compatibility::Full).is_ok(), backward && forward);
        for fault in [found.0, found.1].into_iter().filter_map(Result::err) {
            let is_unjudged = fault.reason.contains("cannot determine");
            assert!(fault.path == path || is_unjudged, "{old} -> {new}: {fault}");
        }
    }
    assert!(error_text(of_json(&json!({})).may_follow(&order(""), Compatibility::Full)).contains("protobuf"));
}

#[test]
fn protobuf_messages_change_by_the_rules_of_the_wire() {
    let both = (true, true);
    // The old fields, the new fields, (backward, forward) compatibility, and the expected error.
    let cases = [
        ("int32 a = 1;", "int32 a = 1; repeated Item b = 2;", both, ""),
        ("int32 a = 1; int32 b = 2;", "int32 a = 1; reserved 2;", both, ""),
        (
            "int32 a = 1; int32 b = 2;",
            "int32 a = 1;",
            (false, false),
            "b: the field was removed: reserve its number, 2",
        ),
        ("int32 a = 1; reserved 2;", "int32 a = 1; int32 b = 2;", (false, false), "b: the number 2 was reserved"),
        ("int32 a = 1;", "int64 a = 1;", (true, false), "a: the field was int32 and is int64 now"),
        ("int32 a = 1;", "string a = 1;", (false, false), "a: the field was int32"),
        ("int32 a = 1;", "repeated int32 a = 1;", (false, false), "a: the field is repeated"),
        ("int32 a = 1;", "int32 b = 1;", (false, false), "a: the field was renamed to b"),
        ("int32 a = 1;", "optional int32 a = 1;", both, ""),
        ("int32 a = 1;", "oneof x { int32 a = 1; }", (false, false), "a: the field has moved into a oneof"),
        ("Order o = 1; map<string, State> s = 2;", "Order o = 1; map<string, State> s = 2;", both, ""),
    ];
    for (old, new, (backward, forward), part) in cases {
        for (rule, may) in [
            (Compatibility::Backward, backward),
            (Compatibility::Forward, forward),
            (Compatibility::Full, backward && forward),
        ] {
            match order(new).may_follow(&order(old), rule) {
                Ok(()) => assert!(may, "{old} -> {new}"),
                Err(fault) => assert!(!may && fault.to_string().contains(part), "{old} -> {new}: {fault}"),
            }
        }
    }
}

#[test]
fn required_fields_and_values_of_enums_stay() {
    let schema = |fields: &str| {
        let source = format!("syntax = \"proto2\"; message M {{ {fields} }}");
        Schema::protobuf(&descriptors(&source), "M", Origin::New).expect("it is a schema")
    };
    let follows = |old: &str, new: &str, rule| schema(new).may_follow(&schema(old), rule).is_ok();
    let open = "enum E { A = 0; B = 1; } optional E e = 1;";
    let closed = "enum E { A = 0; } optional E e = 1;";
    assert!(follows(closed, open, Compatibility::Full));
    assert!(!follows(open, closed, Compatibility::Backward) && !follows(open, closed, Compatibility::Forward));
    let none = "reserved 1;";
    let required = "required int32 a = 1;";
    let optional = "optional int32 a = 1;";
    assert!(
        follows(required, optional, Compatibility::Backward) && !follows(required, optional, Compatibility::Forward)
    );
    assert!(
        follows(optional, required, Compatibility::Forward) && !follows(optional, required, Compatibility::Backward)
    );
    assert!(follows(required, none, Compatibility::Backward) && !follows(required, none, Compatibility::Forward));
    assert!(follows("", required, Compatibility::Forward) && !follows("", required, Compatibility::Backward));
}

/// Schemas that people write, small enough that two of them are often compatible.
fn schemas() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!(true)),
        prop::sample::select(vec!["string", "integer", "number", "null", "boolean"]).prop_map(|it| json!({"type": it})),
        (0..3, 2..5).prop_map(|(low, high)| json!({"minimum": low, "maximum": high})),
        (0..2, 1..3).prop_map(|(low, high)| json!({"type": "string", "minLength": low, "maxLength": high})),
        prop::collection::vec(values(), 1..3).prop_map(|all| json!({"enum": all})),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        let properties = prop::collection::btree_map("[ab]", inner.clone(), 0..3);
        let required = prop::collection::btree_set("[ab]", 0..2);
        prop_oneof![
            (properties, required, prop_oneof![Just(json!(false)), inner.clone()]).prop_map(|(all, required, more)| {
                json!({"type": "object", "properties": all, "required": required, "additionalProperties": more})
            }),
            (inner.clone(), 0..3).prop_map(|(items, most)| json!({"type": "array", "items": items, "maxItems": most})),
            prop::collection::vec(inner, 1..3).prop_map(|any| json!({"anyOf": any})),
        ]
    })
}

fn values() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (0..6).prop_map(Value::from),
        Just(json!(1.5)),
        "[ab]{0,3}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::btree_map("[abc]", inner, 0..3).prop_map(|all| json!(all)),
        ]
    })
}

/// A message `Order` of some fields: for each number its type, or that it is reserved.
fn messages() -> impl Strategy<Value = String> {
    let kinds = vec!["", "reserved", "int32", "int64", "uint32", "sint32", "string", "repeated int32", "Item", "State"];
    prop::collection::vec(prop::sample::select(kinds), 3).prop_map(|kinds| {
        let field = |(number, kind): (usize, &&str)| match *kind {
            "" => String::new(),
            "reserved" => format!("reserved {};", number + 1),
            kind => format!("{kind} f{} = {};", number + 1, number + 1),
        };
        kinds.iter().enumerate().map(field).collect()
    })
}

/// Builds a message with every field set.
fn filled(of: &MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    for field in of.fields() {
        let value = match field.kind() {
            _ if field.is_list() => Field::List(vec![Field::I32(-7), Field::I32(7)]),
            prost_reflect::Kind::Int32 | prost_reflect::Kind::Sint32 => Field::I32(-7),
            prost_reflect::Kind::Int64 => Field::I64(1 << 40),
            prost_reflect::Kind::Uint32 => Field::U32(u32::MAX),
            prost_reflect::Kind::String => Field::String("x".into()),
            prost_reflect::Kind::Message(item) => Field::Message(filled(&item)),
            prost_reflect::Kind::Enum(_) => Field::EnumNumber(1),
            other => panic!("{other:?}"),
        };
        message.set_field(&field, value);
    }
    message
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    /// Cross-checks the library's comparison against validation: valid data stays valid.
    #[test]
    fn json_that_fits_the_old_version_fits_a_compatible_one(
        old in schemas(), new in schemas(), data in prop::collection::vec(values(), 20)
    ) {
        let old = of_json(&old);
        let new = of_json(&new);
        let compatible = new.may_follow(&old, Compatibility::Backward).is_ok();
        prop_assert_eq!(compatible, old.may_follow(&new, Compatibility::Forward).is_ok(), "backward mirrors forward");
        for data in data.iter().map(|data| data.to_string()).filter(|_| compatible) {
            prop_assert!(old.check("", data.as_bytes()).is_err() || new.check("", data.as_bytes()).is_ok(), "{}", data);
        }
    }

    #[test]
    fn messages_of_the_old_version_are_read_as_they_are_by_a_compatible_one(old in messages(), new in messages()) {
        let old = order(&old);
        let new = order(&new);
        if new.may_follow(&old, Compatibility::Backward).is_ok() {
            let written = filled(&message(&old));
            prop_assert_eq!(new.check("", &written.encode_to_vec()), Ok(()));
            let read = DynamicMessage::decode(message(&new), &written.encode_to_vec()[..]).expect("just checked");
            for field in read.descriptor().fields().filter(|field| written.has_field_by_number(field.number())) {
                let is = read.get_field(&field);
                let was = written.get_field_by_number(field.number());
                let text = |value: &Field| value.to_string();
                prop_assert_eq!(text(&is), text(&was.expect("it has one")));
            }
        }
    }
}

/// Schemas come from clients.
#[test]
fn fuzz_schemas() {
    let json = json!({
        "$defs": {"item": {"type": "object", "properties": {"next": {"$ref": "#/$defs/item"}, "name": {"pattern": "^a+$"}}}},
        "anyOf": [{"$ref": "#/$defs/item"}, {"type": "array", "items": {"enum": [1, "b", null]}, "uniqueItems": true}],
        "not": {"multipleOf": 3}, "if": {"minimum": 1}, "then": {"maximum": 9.5}
    });
    let json = json.to_string().into_bytes();
    let first = Schema::json(&json, Origin::New).expect("it is a schema");
    weft_fuzz::run(&[json], |input| {
        let Ok(schema) = Schema::json(input, Origin::New) else { return };
        drop(schema.check("", br#"{"next": {"name": "aaa", "next": null}, "more": [1, 2.5]}"#));
        drop(schema.may_follow(&first, Compatibility::Full));
    });
    let protobuf =
        descriptors("syntax = \"proto3\"; package shop; message Order { Order next = 1; map<int32, string> a = 2; }");
    let first = Schema::protobuf(&protobuf, "shop.Order", Origin::New).expect("it is a schema");
    weft_fuzz::run(&[protobuf], |input| {
        let Ok(schema) = Schema::protobuf(input, "shop.Order", Origin::New) else { return };
        drop(schema.check("", &[10, 4, 18, 2, 8, 1]));
        drop(schema.may_follow(&first, Compatibility::Full));
    });
}

/// Event data is untrusted too.
#[test]
fn fuzz_data() {
    let schemas = [
        of_json(&json!({"type": "object"})),
        order("Order next = 1; repeated Item items = 2; map<int32, string> a = 3;"),
    ];
    let seeds = [br#"{"next": {"items": [{"name": "x"}]}}"#.to_vec(), vec![10, 5, 18, 3, 10, 1, b'x', 26, 2, 8, 1]];
    weft_fuzz::run(&seeds, |input| {
        for schema in &schemas {
            drop(schema.check("", input));
            drop(schema.check("application/json", input));
        }
    });
}
