//! Validation and compatibility of Thrift structs.

use weft_thrift_wire::{Protocol, Tree};

use super::*;

fn field(key: i16, name: &str, id: &str, required: &str) -> Value {
    json!({"key": key, "name": name, "typeId": id, "required": required})
}

/// Adds the type details that a struct or container field needs.
fn of(mut field: Value, inner: Value) -> Value {
    field["type"] = inner;
    field
}

/// The struct `Order` with these fields, beside a struct and a union.
fn described(fields: &[Value]) -> Value {
    let amounts = [field(1, "cents", "i64", "optional"), field(2, "points", "i32", "optional")];
    json!({"name": "shop", "enums": [], "structs": [
        {"name": "Order", "isException": false, "isUnion": false, "fields": fields},
        {"name": "Item", "isException": false, "isUnion": false, "fields": [field(1, "name", "string", "required")]},
        {"name": "Amount", "isException": false, "isUnion": true, "fields": amounts},
    ]})
}

fn struct_of(fields: &[Value]) -> Schema {
    Schema::thrift(described(fields).to_string().as_bytes(), "Order").expect("it is a schema")
}

fn order_of_items() -> Schema {
    let items = json!({"typeId": "list", "elemTypeId": "struct", "elemType": {"typeId": "struct", "class": "Item"}});
    let notes = json!({"typeId": "map", "keyTypeId": "i16", "valueTypeId": "string"});
    struct_of(&[
        field(1, "total", "i64", "required"),
        of(field(2, "items", "list", "req_out"), items),
        of(field(3, "notes", "map", "optional"), notes),
        of(field(4, "paid", "union", "optional"), json!({"typeId": "union", "class": "Amount"})),
    ])
}

#[test]
fn structs_are_read_in_both_protocols_and_as_json() {
    let schema = order_of_items();
    let item = |name: Tree| Tree::Struct(vec![(1, name)]);
    let text = || Tree::Bytes("tea".into());
    let items = |items: Vec<Tree>| (2, Tree::List(weft_thrift_wire::Kind::Struct, items));
    let good = Tree::Struct(vec![(1, Tree::I64(5)), items(vec![item(text())])]);
    for (protocol, media_type) in [
        (Protocol::Binary, "application/vnd.apache.thrift.binary"),
        (Protocol::Compact, "application/vnd.apache.thrift.compact"),
    ] {
        let data = good.write(protocol);
        assert_eq!((schema.check("", &data), schema.check(media_type, &data)), (Ok(()), Ok(())));
        assert_eq!(schema.content_type_of(&data), Some(media_type));
        let error_for =
            |fields: Vec<(i16, Tree)>| error_text(schema.check(media_type, &Tree::Struct(fields).write(protocol)));
        assert_eq!(error_for(Vec::new()), "it lacks total, which Order requires");
        assert_eq!(error_for(vec![(1, Tree::I32(5))]), "total: it is not a valid i64");
        assert_eq!(error_for(vec![(1, Tree::I64(5)), (9, text())]), "Order has no field of id 9");
        assert_eq!(
            error_for(vec![items(vec![item(text()), item(Tree::I8(1))])]),
            "items[1].name: it is not a valid string"
        );
        let no_text = item(Tree::Bytes(vec![0xff].into()));
        assert_eq!(error_for(vec![items(vec![no_text])]), "items[0].name: it is not UTF-8 text");
        let both = Tree::Struct(vec![(1, Tree::I64(1)), (2, Tree::I32(1))]);
        assert!(error_for(vec![(4, both)]).starts_with("paid: Amount is a union"));
        assert!(schema.check(media_type, &[&data[..], b"more"].concat()).is_err(), "it is all of the data");
    }
    let json = |json: Value| schema.check("application/json", json.to_string().as_bytes());
    let order = json!({"total": 5, "items": [{"name": "tea"}], "notes": {"7": "hot"}, "paid": {"points": 3}});
    assert_eq!(json(order.clone()), Ok(()));
    assert_eq!(
        error_text(json(json!({"total": 5, "items": [{"name": 1}]}))),
        "items[0].name: it is not a valid string"
    );
    assert_eq!(error_text(json(json!({"total": 5, "notes": {"x": "hot"}}))), "notes[0]: it is not a valid i16");
    assert_eq!(error_text(json(json!({"totl": 5}))), "Order has no field totl");
    assert!(error_text(schema.check("", order.to_string().as_bytes())).contains("--content-type application/json"));
    assert!(error_text(schema.check("text/plain", b"")).contains("application/vnd.apache.thrift.compact"));
    assert_eq!(schema.content_type_of(b"tea"), None);
}

#[test]
fn rejects_invalid_descriptions() {
    let refused = |description: &Value, name: &str| {
        error_text(Schema::thrift(description.to_string().as_bytes(), name).map(drop))
    };
    assert!(refused(&json!({"a": 1}), "Order").contains("thrift --gen json:merge"));
    assert!(refused(&described(&[]), "Odrer").contains("there are Amount, Item, Order"));
    assert!(refused(&described(&[field(1, "a", "float", "")]), "Order").starts_with("Order.a: float is not a type"));
    let other = of(field(1, "a", "struct", ""), json!({"typeId": "struct", "class": "other.Item"}));
    assert!(refused(&described(&[other]), "Order").contains("other.Item is not described"));
}

#[test]
fn structs_change_by_the_rules_of_the_wire() {
    let a = || field(1, "a", "i32", "optional");
    let b = |required: &str| field(2, "b", "string", required);
    let itself = |id: &str| of(field(3, "next", id, "optional"), json!({"typeId": id, "class": "Order"}));
    let both = (true, true);
    // The old fields, the new fields, (backward, forward) compatibility, and the expected error.
    let cases = [
        (vec![a()], vec![a(), b("optional")], both, ""),
        (vec![a(), itself("struct")], vec![a(), itself("struct"), b("req_out")], both, ""),
        (vec![a()], vec![a(), b("required")], (false, true), "b: the field is new and required"),
        (vec![a(), b("optional")], vec![a(), b("required")], (false, true), "b: the field is required in only one"),
        (vec![a(), b("optional")], vec![a()], (false, false), "b: the field was removed: keep it"),
        (vec![a()], vec![field(1, "c", "i32", "optional")], (false, false), "a: the field was renamed to c"),
        (vec![a()], vec![field(1, "a", "i64", "optional")], (false, false), "a: the field was i32 and is i64 now"),
    ];
    for (old, new, (backward, forward), part) in cases {
        let old = struct_of(&old);
        let new = struct_of(&new);
        for (rule, is_good) in [(Compatibility::Backward, backward), (Compatibility::Forward, forward)] {
            match new.may_follow(&old, rule) {
                Ok(()) => assert!(is_good, "{part}"),
                Err(fault) => assert!(!is_good && fault.to_string().starts_with(part), "{fault}"),
            }
        }
    }
    assert!(error_text(struct_of(&[]).may_follow(&order(""), Compatibility::Full)).contains("not of the same kind"));
}

#[test]
fn fuzz_structs() {
    let schema = order_of_items();
    let data = Tree::Struct(vec![(1, Tree::I64(5)), (4, Tree::Struct(vec![(2, Tree::I32(1))]))]);
    let seeds = [
        described(&[field(1, "a", "i32", "optional")]).to_string().into_bytes(),
        data.write(Protocol::Binary),
        data.write(Protocol::Compact),
        br#"{"total": 5, "items": [{"name": "tea"}], "notes": {"7": "hot"}}"#.to_vec(),
    ];
    weft_fuzz::run(&seeds, |input| {
        drop(schema.check("", input));
        drop(schema.check("application/json", input));
        if let Ok(described) = Schema::thrift(input, "Order") {
            drop(described.may_follow(&schema, Compatibility::Full));
        }
    });
}
