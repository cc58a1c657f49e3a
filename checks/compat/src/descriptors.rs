//! Protobuf descriptors: those of the public API, and those of stored and peer messages.

use std::path::Path;

use anyhow::Result;
use prost::Message;
use prost_reflect::{DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};

use crate::facts::Facts;

const PACKAGE_DIRECTORIES: [&str; 2] = ["weft/v1", "weft/internal/v1"];
const PUBLIC_PACKAGE: &str = "weft.v1";
/// The files whose messages are stored or sent to peers.
const FORMAT_FILES: [&str; 2] = ["weft/internal/", "weft/v1/backups.proto"];

/// Compiles the `.proto` files of a checkout into an encoded `FileDescriptorSet`, without comments.
pub(crate) fn compile(source: &Path) -> Result<Vec<u8>> {
    let root = source.canonicalize()?.join("proto/proto");
    let mut files = Vec::new();
    for directory in PACKAGE_DIRECTORIES {
        for entry in std::fs::read_dir(root.join(directory))? {
            files.push(entry?.path());
        }
    }
    files.sort();
    let mut set = protox::compile(files, [root])?;
    set.file.iter_mut().for_each(|file| file.source_code_info = None);
    Ok(set.encode_to_vec())
}

/// Every public method, field and enum value, with the properties that the wire format, JSON and generated code depend on.
pub(crate) fn public(encoded: &[u8]) -> Result<Facts> {
    let pool = DescriptorPool::decode(encoded)?;
    let mut facts = Facts::new();
    for message in pool.all_messages().filter(|message| message.package_name() == PUBLIC_PACKAGE) {
        add_message(&message, &mut facts);
    }
    for values in pool.all_enums().filter(|values| values.package_name() == PUBLIC_PACKAGE) {
        add_enum(&values, &mut facts);
    }
    for service in pool.services() {
        facts.insert(format!("{} | is a service", service.full_name()));
        for method in service.methods() {
            let stream = |streams| if streams { "stream " } else { "" };
            let input = format!("{}{}", stream(method.is_client_streaming()), method.input().full_name());
            let output = format!("{}{}", stream(method.is_server_streaming()), method.output().full_name());
            facts.insert(format!("{} | is rpc ({input}) returns ({output})", method.full_name()));
        }
    }
    Ok(facts)
}

/// The messages that are stored or sent to peers, with all types that they contain.
pub(crate) fn formats(encoded: &[u8]) -> Result<Facts> {
    let pool = DescriptorPool::decode(encoded)?;
    let mut facts = Facts::new();
    let mut messages: Vec<MessageDescriptor> = pool.all_messages().collect();
    messages.retain(|message| FORMAT_FILES.iter().any(|prefix| message.parent_file().name().starts_with(prefix)));
    while let Some(message) = messages.pop() {
        let known = facts.len();
        add_message(&message, &mut facts);
        if facts.len() == known {
            continue;
        }
        for field in message.fields() {
            match field.kind() {
                Kind::Message(inner) => messages.push(inner),
                Kind::Enum(values) => add_enum(&values, &mut facts),
                _ => {}
            }
        }
    }
    Ok(facts)
}

fn add_message(message: &MessageDescriptor, facts: &mut Facts) {
    facts.insert(format!("{} | is a message", message.full_name()));
    for field in message.fields() {
        facts.insert(format!("{} | is field {}: {}", field.full_name(), field.number(), describe(&field)));
    }
}

fn add_enum(values: &EnumDescriptor, facts: &mut Facts) {
    let name = values.full_name();
    facts.insert(format!("{name} | is an enum"));
    facts.extend(values.values().map(|value| format!("{name}.{} | is {}", value.name(), value.number())));
}

fn describe(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(values) => values.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    let oneof = field.containing_oneof().map(|oneof| format!(" in oneof {}", oneof.name())).unwrap_or_default();
    format!("{}{kind}{oneof}", if field.is_list() { "repeated " } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::require_all;

    /// Returns the facts of a public message that a stored one contains, as an interface and as a format.
    fn facts_of(fields: &str) -> [Facts; 2] {
        let source = tempfile::tempdir().expect("a temporary directory");
        let root = source.path().join("proto/proto");
        for directory in PACKAGE_DIRECTORIES {
            std::fs::create_dir_all(root.join(directory)).expect("a directory");
        }
        let file = format!("syntax = \"proto3\"; package weft.v1; message Group {{ {fields} }}");
        std::fs::write(root.join("weft/v1/group.proto"), file).expect("a file");
        let stored = r#"syntax = "proto3"; import "weft/v1/group.proto"; message Entry { weft.v1.Group group = 1; }"#;
        std::fs::write(root.join("weft/internal/v1/entry.proto"), stored).expect("a file");
        let encoded = compile(source.path()).expect("it compiles");
        [public(&encoded), formats(&encoded)].map(|facts| facts.expect("valid descriptors"))
    }

    #[test]
    fn allows_only_additions() {
        let released = facts_of("uint32 ms = 5;");
        let accepted = |fields| {
            let current = facts_of(fields);
            [0, 1].map(|index| require_all(&released[index], &current[index]).is_ok())
        };
        assert_eq!(accepted("uint32 ms = 5; string name = 6;"), [true; 2]);
        let changes = [
            "reserved 5;",
            "uint32 ms = 6;",
            "sint32 ms = 5;",
            "uint32 s = 5;",
            "repeated uint32 ms = 5;",
            "optional uint32 ms = 5;",
        ];
        for changed in changes {
            assert_eq!(accepted(changed), [false; 2], "{changed}");
        }
    }
}
