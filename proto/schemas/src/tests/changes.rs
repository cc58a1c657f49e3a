//! Error messages for incompatible versions, and data without a content type.

use super::*;

#[test]
fn incompatibility_is_described_with_an_example() {
    let object = |name: &str, of: Value| json!({"type": "object", "properties": {"a": {"type": "string"}, name: of}});
    let with = |mut schema: Value, keyword: &str, value: Value| {
        schema[keyword] = value;
        schema
    };
    let text = json!({"type": "string"});
    let number = json!({"type": "integer"});
    let note = object("note", text.clone());
    // The old version, the new version, and the expected error under `Backward`.
    let cases = [
        (
            note.clone(),
            with(note.clone(), "required", json!(["note"])),
            r#"/required: "note" is required now; {} is rejected"#,
        ),
        (note.clone(), object("note", number), r#"/properties/note/type: type was "string" and is "integer" now; "a""#),
        (
            with(note.clone(), "additionalProperties", json!(false)),
            with(json!({"properties": {"a": text}, "type": "object"}), "additionalProperties", json!(false)),
            r#"/properties/note: "note" is not allowed any more"#,
        ),
        (
            object("note", json!({"enum": ["x", "y"]})),
            object("note", json!({"enum": ["x"]})),
            r#"/properties/note/enum: "y" is not among the values any more; "y" is rejected, for example"#,
        ),
        (
            object("note", json!({"type": "string", "maxLength": 9})),
            object("note", json!({"type": "string", "maxLength": 5})),
            "/properties/note/maxLength: maxLength was 9 and is 5 now",
        ),
    ];
    for (old, new, part) in cases {
        let fault = error_text(of_json(&new).may_follow(&of_json(&old), Compatibility::Backward));
        assert!(fault.contains(part), "{old} -> {new}: {fault}");
    }
    let fault = error_text(
        of_json(&note).may_follow(&of_json(&with(note.clone(), "required", json!(["note"]))), Compatibility::Forward),
    );
    assert!(fault.contains(r#"/required: "note" is not required any more"#), "{fault}");
}

#[test]
fn error_for_untyped_data_names_the_assumed_format() {
    let schema = order("int64 total = 1;");
    let fault = error_text(schema.check("", br#"{"total": 1}"#));
    assert!(
        fault.contains("read as a protobuf message") && fault.contains("--content-type application/json"),
        "{fault}"
    );
    assert_eq!(schema.check("application/json", br#"{"total": 1}"#), Ok(()));
}

#[test]
fn infers_the_content_type_of_untyped_data() {
    let message = order("int64 total = 1;");
    let json = of_json(&json!({"type": "object"}));
    assert_eq!(message.content_type_of(&[8, 5]), Some("application/protobuf"));
    assert_eq!(json.content_type_of(br#"{"total": 1}"#), Some("application/json"));
    // Data that predates the schema.
    assert_eq!((message.content_type_of(b"tea"), json.content_type_of(b"tea")), (None, None));
    assert_eq!(message.message().map(|message| message.full_name()), Some("shop.Order"));
}
