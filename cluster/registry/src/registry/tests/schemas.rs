//! Schemas of topics.

use weft_fuzz::golden;
use weft_proto::internal::v1::{DeleteSchema, SchemaRecord, SetSchema};
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, ProtobufSchema, SchemaDefinition};

use super::grow::upgraded;
use super::*;
use crate::registry::limits::{SCHEMA_BYTES_MAX, SCHEMA_VERSIONS_MAX, SCHEMAS_BYTES_MAX};

fn json(text: &str) -> SchemaDefinition {
    SchemaDefinition { kind: Some(Kind::JsonSchema(text.into())) }
}

fn set(topic: u32, after: u64, definition: SchemaDefinition) -> Command {
    let compatibility = Compatibility::Full.into();
    Command::SetSchema(SetSchema { topic, after, definition: Some(definition), compatibility, restored: false })
}

fn delete_schema(topic: u32) -> Command {
    Command::DeleteSchema(DeleteSchema { topic })
}

fn record(log: &Log, topic: u32) -> Option<SchemaRecord> {
    log.state.schema_of(TopicId(topic)).cloned()
}

/// Returns the ID of a topic's newest schema version, or 0 if it has none.
fn newest(log: &Log, topic: u32) -> u64 {
    record(log, topic).map_or(0, |record| record.versions.last().expect("never empty").id)
}

fn versions(log: &Log, topic: u32) -> Vec<u32> {
    record(log, topic).map_or_else(Vec::new, |record| record.versions.iter().map(|it| it.version).collect())
}

#[test]
fn schemas_are_versioned_and_deleted_with_their_topic() {
    Log::bootstrapped().refused_with(set(1, 0, json("{}")), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.refused_with(set(1, 0, json("{}")), ErrorCode::UnknownTopic, "no topic with ID t1");
    log.ok(create("orders", 1));
    log.refused_with(delete_schema(1), ErrorCode::NotFound, "no schema");
    log.ok(set(1, 0, json("{}")));
    let first = newest(&log, 1);
    log.refused_with(set(1, 0, json("true")), ErrorCode::FailedPrecondition, "changed concurrently");
    log.ok(set(1, first, json("{}")));
    assert_eq!((versions(&log, 1), newest(&log, 1)), (vec![1], first), "it is the same");
    log.ok(set(1, first, json("true")));
    assert_eq!(versions(&log, 1), [1, 2]);
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
    log.refused_with(set(1, first, json("false")), ErrorCode::FailedPrecondition, "changed concurrently");
    check(&log.state);
    log.ok(delete_schema(1));
    assert_eq!(versions(&log, 1), []);
    log.ok(set(1, 0, json("{}")));
    assert!(newest(&log, 1) > first, "another schema, though it looks like the first");
    log.ok(delete("orders"));
    assert_eq!(versions(&log, 1), []);
    check(&log.state);
}

#[test]
fn schemas_respect_their_size_limits() {
    let mut log = upgraded();
    log.ok(create("a", 1));
    let mut refused = |definition, code, part: &str| log.refused_with(set(1, 0, definition), code, part);
    refused(SchemaDefinition::default(), ErrorCode::InvalidArgument, "empty");
    refused(json(&" ".repeat(SCHEMA_BYTES_MAX)), ErrorCode::TooLarge, "use at most 131072");
    let large = |number: usize| json(&format!("{number}{}", " ".repeat(SCHEMA_BYTES_MAX - 100)));
    for number in 0..SCHEMA_VERSIONS_MAX + 2 {
        log.ok(set(1, newest(&log, 1), large(number)));
    }
    assert_eq!(versions(&log, 1), (3..=12).collect::<Vec<_>>(), "the oldest go");
    let fit = SCHEMAS_BYTES_MAX / SCHEMA_BYTES_MAX - SCHEMA_VERSIONS_MAX;
    for topic in 2..fit as u32 + 2 {
        log.ok(create(&format!("t{topic}"), 1));
        log.ok(set(topic, 0, large(0)));
    }
    log.ok(create("last", 1));
    log.refused_with(set(fit as u32 + 2, 0, large(0)), ErrorCode::Overloaded, "schemas bytes");
    log.ok(delete_schema(1));
    log.ok(set(fit as u32 + 2, 0, large(0)));
}

#[test]
fn schemas_do_not_change() {
    let protobuf = ProtobufSchema { descriptors: vec![1, 2].into(), message: "shop.Order".into() };
    let protobuf = SchemaDefinition { kind: Some(Kind::Protobuf(protobuf)) };
    let mut log = upgraded();
    log.ok(create("orders", 1));
    log.ok(set(1, 0, json("{}")));
    log.ok(set(1, newest(&log, 1), protobuf.clone()));
    let commands = [set(1, 4, json("{}")), set(1, 4, protobuf), delete_schema(1)];
    let commands = commands.map(|command| super::super::command(command).encode_to_vec());
    golden("registry-schemas", &[commands.concat(), record(&log, 1).expect("it has one").encode_to_vec()].concat());
}
