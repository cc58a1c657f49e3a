//! Checks the Rust structs and service against `weft.thrift`.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1;
use weft_thrift_idl::{Document, Field, Type};
use weft_thrift_wire::{Kind, Limits, Protocol, Tree};

use crate::handler::{HANDLE, handle_arguments, handle_result};
use crate::records::{EventContext, all};
use crate::service::methods;
use crate::value::{Form, Value};

fn idl() -> Document {
    weft_thrift_idl::parse(crate::IDL).expect("an IDL")
}

/// Formats a type as `Value::idl` does.
fn type_name(file: &Document, ty: &Type) -> String {
    let text = match ty {
        Type::Void => "void",
        Type::Bool => "bool",
        Type::I32 => "i32",
        Type::I64 => "i64",
        Type::Double => "double",
        Type::String => "string",
        Type::Binary => "binary",
        Type::List(element) => return format!("list<{}>", type_name(file, element)),
        Type::Map(key, value) => return format!("map<{}, {}>", type_name(file, key), type_name(file, value)),
        Type::Named(name) if file.enums.iter().any(|found| found.name == *name) => "enum",
        Type::Named(name) => name,
        other => panic!("weft.thrift has no {other:?} so far"),
    };
    text.to_owned()
}

fn fields<'a>(file: &Document, fields: &'a [Field]) -> Vec<(i16, &'a str, String)> {
    let one = |field: &'a Field| (field.id, field.name.as_str(), type_name(file, &field.ty));
    fields.iter().map(one).collect()
}

#[test]
fn structs_have_the_fields_of_the_file() {
    let file = idl();
    let ours = all();
    let mut known = BTreeSet::new();
    for defined in &file.structs {
        // The exception has the fields of a failure, which is the same message.
        let name = if defined.name == "WeftError" { "Failure" } else { &defined.name };
        let of_file = fields(&file, &defined.fields);
        let found = ours.iter().find(|(ours, _)| *ours == name);
        assert_eq!(found.map(|(_, fields)| fields), Some(&of_file), "{name}");
        known.insert(name);
    }
    assert_eq!(known.len(), ours.len(), "every Rust struct is in the IDL");
}

#[test]
fn the_service_has_the_methods_of_the_file() {
    let file = idl();
    let ours = methods();
    let services: BTreeMap<&str, _> = file.services.iter().map(|service| (service.name.as_str(), service)).collect();
    let handle = &services["EventHandler"].functions[0];
    assert_eq!((handle.name.as_str(), type_name(&file, &handle.result).as_str()), (HANDLE, "HandleResult"));
    let event = (1, "event", "Event".to_owned());
    let context = (2, "context", "EventContext".to_owned());
    assert_eq!(fields(&file, &handle.arguments), [event, context]);
    assert_eq!(fields(&file, &handle.throws), [(1, "again", "TryAgain".to_owned())]);
    let weft = services["Weft"];
    assert_eq!(weft.functions.len(), ours.len());
    for (function, (name, arguments, result)) in weft.functions.iter().zip(ours) {
        assert_eq!(function.name.as_str(), name);
        assert_eq!(fields(&file, &function.arguments), arguments, "{name}");
        assert_eq!(type_name(&file, &function.result), result, "{name}");
        let throws: Vec<_> = fields(&file, &function.throws);
        let declared = vec![(1, "error", "WeftError".to_owned())];
        assert_eq!(throws, if name == "ping" { Vec::new() } else { declared }, "{name}");
    }
}

#[test]
fn enums_have_the_numbers_of_weft_v1() {
    fn name<E: TryFrom<i32>>(number: i32, name: fn(&E) -> &'static str) -> Option<&'static str> {
        E::try_from(number).ok().map(|value| name(&value))
    }
    let file = idl();
    let of_v1: [(&str, &str, fn(i32) -> Option<&'static str>); 12] = [
        ("ErrorCode", "ERROR_CODE", |number| name(number, v1::ErrorCode::as_str_name)),
        ("Retry", "RETRY", |number| name(number, v1::Retry::as_str_name)),
        ("Ack", "ACK", |number| name(number, v1::Ack::as_str_name)),
        ("HandledAs", "HANDLED_AS", |number| name(number, v1::HandledAs::as_str_name)),
        ("StartAt", "START_AT", |number| name(number, v1::StartAt::as_str_name)),
        ("GroupOrder", "GROUP_ORDER", |number| name(number, v1::GroupOrder::as_str_name)),
        ("Partitioner", "PARTITIONER", |number| name(number, v1::Partitioner::as_str_name)),
        ("CatchUp", "CATCH_UP", |number| name(number, v1::CatchUp::as_str_name)),
        ("CallState", "CALL_STATE", |number| name(number, v1::CallState::as_str_name)),
        ("TicketState", "TICKET_STATE", |number| name(number, v1::TicketState::as_str_name)),
        ("Verdict", "VERDICT", |number| name(number, v1::Verdict::as_str_name)),
        ("HandlerState", "HANDLER_STATE", |number| name(number, v1::HandlerState::as_str_name)),
    ];
    for found in &file.enums {
        let name = &found.name;
        let (_, prefix, of) = of_v1.iter().find(|(known, ..)| known == name).expect(name);
        for value in &found.values {
            assert_eq!(of(value.number), Some(format!("{prefix}_{}", value.name).as_str()), "{name}");
        }
        assert_eq!(of(found.values.len() as i32 + 1), None, "{name} lacks one of weft.v1");
    }
}

fn event() -> v1::Event {
    v1::Event {
        key: "k".into(),
        data: vec![0, 255].into(),
        r#type: "ä".into(),
        headers: [("a".into(), "b".into())].into(),
        deliver_at_ms: -1,
        ..v1::Event::default()
    }
}

#[test]
fn values_round_trip_in_every_protocol() {
    let request = v1::PublishRequest { topic: "orders".into(), ack: 2, events: vec![event(); 2], ..Default::default() };
    for protocol in [Protocol::Binary, Protocol::Compact, Protocol::Json] {
        let form = Form::of(protocol);
        let body = request.clone().write(form).expect("a struct").write(protocol);
        let tree = Form::read(protocol, &body, Limits::default()).expect("a struct");
        assert_eq!(v1::PublishRequest::read(tree, form).as_ref(), Ok(&request), "{protocol:?}");
    }
}

#[test]
fn errors_name_the_invalid_field() {
    let read = |fields| v1::PublishRequest::read(Tree::Struct(fields), Form::Plain).map_err(|it| it.to_string());
    assert_eq!(read(vec![(99, Tree::Bool(true))]), Ok(v1::PublishRequest::default()), "unknown fields are ignored");
    let event = |id, value| (2, Tree::List(Kind::Struct, vec![Tree::Struct(vec![(id, value)])]));
    for (wrong, message) in [
        ((1, Tree::I32(5)), "topic is a value of the type I32; weft.thrift has a string"),
        ((5, Tree::I32(-5)), "handled_timeout_ms is -5; it cannot be below 0"),
        (event(3, Tree::Bytes(vec![255].into())), "events.id is not UTF-8 text"),
        (event(9, Tree::Bool(true)), "events.headers is a value of the type Bool; weft.thrift has a map"),
    ] {
        assert_eq!(read(vec![wrong]), Err(message.to_owned()));
    }
    let mismatch =
        v1::Event::read(Tree::Struct(vec![(1, Tree::Bytes("?".into()))]), Form::Base64).expect_err("no base64");
    assert_eq!(mismatch.to_string(), "key is not base64, as binary is in JSON");
}

#[test]
fn decodes_handler_responses() {
    let arguments = handle_arguments(event(), EventContext { offset: 7, ..EventContext::default() });
    let Ok(Tree::Struct(arguments)) = Tree::read(Protocol::Binary, &arguments, Limits::default()) else { panic!() };
    assert_eq!(v1::Event::read(arguments[0].1.clone(), Form::Plain), Ok(event()));
    let answer = |id, value| handle_result(&Tree::Struct(vec![(id, value)]).write(Protocol::Binary), Limits::default());
    let result = v1::HandleResponse { verdict: 3, reason: "r".into(), ..Default::default() };
    assert_eq!(answer(0, result.clone().write(Form::Plain).expect("a struct")), Ok(result));
    let again = Tree::Struct(vec![(1, Tree::Bytes("busy".into())), (2, Tree::I32(50))]);
    let wanted = v1::HandleResponse { verdict: 2, reason: "busy".into(), delay_ms: 50, ..Default::default() };
    assert_eq!(answer(1, again), Ok(wanted));
    assert!(
        answer(0, Tree::I32(7)).is_err_and(|why| why.to_string().contains("the result is a value of the type I32"))
    );
    assert!(answer(5, Tree::I32(7)).is_err_and(|why| why.to_string().contains("neither a result")));
}

#[test]
fn fuzz_thrift_arguments() {
    let seeds = [event().write(Form::Plain).expect("a struct").write(Protocol::Binary)];
    weft_fuzz::run(&seeds, |input| {
        if let Ok(tree) = Form::read(Protocol::Binary, input, Limits::default()) {
            let _ = v1::Event::read(tree.clone(), Form::Plain);
            let _ = v1::PublishRequest::read(tree, Form::Base64);
            let _ = handle_result(input, Limits::default());
        }
    });
}
