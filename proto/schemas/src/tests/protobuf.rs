//! Protobuf: required fields, and changes that misread stored events.

use super::*;

/// Compiles the message `M`, which may use the well-known types.
fn message_m(syntax: &str, body: &str) -> Schema {
    let source = format!(
        "syntax = \"{syntax}\"; import \"google/protobuf/timestamp.proto\"; import \"google/protobuf/duration.proto\";
         import \"google/protobuf/wrappers.proto\"; message M {{ {body} }}"
    );
    let file = protox::file::File::from_source("shop.proto", &source).expect("it is a .proto file");
    let mut resolver = protox::file::ChainFileResolver::new();
    resolver.add(protox::file::GoogleFileResolver::new());
    resolver.add(Only(file));
    let mut compiler = protox::Compiler::with_file_resolver(resolver);
    compiler.include_imports(true).open_file("shop.proto").expect("it compiles");
    Schema::protobuf(&compiler.encode_file_descriptor_set(), "M", Origin::New).expect("it is a schema")
}

#[test]
fn rejects_missing_required_fields() {
    let schema = message_m("proto2", "required int32 id = 1; repeated M parts = 2; map<string, M> named = 3;");
    assert_eq!(schema.check("", &[8, 0, 18, 2, 8, 1]), Ok(()));
    assert_eq!(schema.check("application/json", br#"{"id": 0}"#), Ok(()));
    let cases: [(&str, &[u8], &str); 6] = [
        ("application/protobuf", &[], "id"),
        ("application/protobuf", &[8, 0, 18, 2, 8, 1, 18, 0], "parts[1].id"),
        ("application/json", b"{}", "id"),
        ("application/json", br#"{"id": null}"#, "id"),
        ("application/json", br#"{"id": 1, "parts": [{}]}"#, "parts[0].id"),
        ("application/json", br#"{"id": 1, "named": {"a": {}}}"#, "named.id"),
    ];
    for (content_type, data, path) in cases {
        let fault = schema.check(content_type, data).expect_err(path);
        assert_eq!((fault.path.as_str(), fault.reason.contains("required")), (path, true), "{fault}");
    }
    assert_eq!(schema.content_type_of(&[18, 0]), Some("application/protobuf"), "stored events keep their type");
}

#[test]
fn rejects_changes_that_misread_binary_or_json() {
    let cases = [
        ("optional google.protobuf.Timestamp a = 1;", "optional google.protobuf.Duration a = 1;", "Duration"),
        (
            "optional google.protobuf.StringValue a = 1;",
            "message S { optional string value = 1; } optional S a = 1;",
            "StringValue",
        ),
        ("optional int32 a = 1 [default = 5];", "optional int32 a = 1 [default = 6];", "default"),
        ("enum E { A = 0; B = 1; } optional E a = 1;", "enum E { B = 1; A = 0; } optional E a = 1;", "default"),
        ("optional int32 a_b = 1;", "optional int32 aB = 1;", "renamed"),
        ("optional int32 a = 1;", "reserved 1; optional string a = 2;", "name"),
        ("optional int32 a = 1;", "reserved 1; optional string b = 2 [json_name = \"a\"];", "name"),
        ("reserved \"a\";", "optional string a = 2;", "name"),
        ("reserved 1 to 5;", "reserved 1 to 2, 4 to 5;", "3"),
        ("optional group A = 1 {}", "message A {} optional A a = 1;", "group"),
        (
            "extensions 9; extend M { optional int32 a = 9; }",
            "extensions 9; extend M { optional sint32 a = 9; }",
            "sint32",
        ),
    ];
    let mut accepted = Vec::new();
    for (old, new, expected) in cases {
        match message_m("proto2", new).may_follow(&message_m("proto2", old), Compatibility::Backward) {
            Ok(()) => accepted.push(new),
            Err(fault) => assert!(fault.to_string().contains(expected), "{old} -> {new}: {fault}"),
        }
    }
    assert_eq!(accepted, [""; 0]);

    let old = message_m("proto2", "optional int32 a = 1 [default = 5]; reserved 2, 3;");
    let new = message_m("proto2", "optional int64 a = 1 [default = 5]; reserved 2 to 4;");
    assert_eq!(new.may_follow(&old, Compatibility::Backward), Ok(()));
}

#[test]
fn checks_versions_before_the_latest() {
    let follows = |older: &str, latest: &str, new: &str| {
        let [older, latest, new] = [older, latest, new].map(|body| message_m("proto3", body));
        assert_eq!(new.may_follow(&latest, Compatibility::Backward), Ok(()));
        new.may_follow_older(&older, &latest, Compatibility::Backward)
    };
    assert!(error_text(follows("int32 a = 1;", "reserved 1;", "reserved 1; string a = 2;")).contains("name"));
    assert!(error_text(follows("int32 a = 1;", "", "sint32 a = 1;")).contains("sint32"));
    assert!(error_text(follows("int32 a = 1;", "", "int32 b = 1;")).contains("renamed"));
    // A change that was forced earlier does not block later versions.
    assert_eq!(follows("int32 a = 1;", "string a = 1;", "string a = 1; bool b = 2;"), Ok(()));
    assert_eq!(follows("int32 a = 1;", "", "bool b = 2;"), Ok(()));
}
