//! Protobuf descriptors: those of the public API, and those of stored and peer messages.

use std::path::Path;

use anyhow::Result;
use prost::Message;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

use crate::facts::Facts;

const PACKAGE_DIRECTORIES: [&str; 2] = ["weft/v1", "weft/internal/v1"];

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

/// Every method, field and enum value, with the properties that the wire format, JSON and generated code depend on.
pub(crate) fn facts(encoded: &[u8]) -> Result<Facts> {
    let pool = DescriptorPool::decode(encoded)?;
    let mut facts = Facts::new();
    for message in pool.all_messages() {
        facts.insert(format!("message {}", message.full_name()));
        let name = message.full_name();
        facts.extend(message.fields().map(|field| format!("field {name} {} = {}", field.number(), describe(&field))));
    }
    for values in pool.all_enums() {
        let name = values.full_name();
        facts.extend(values.values().map(|value| format!("enum {name} {} = {}", value.number(), value.name())));
    }
    for service in pool.services() {
        for method in service.methods() {
            let stream = |streams| if streams { "stream " } else { "" };
            let input = format!("{}{}", stream(method.is_client_streaming()), method.input().full_name());
            let output = format!("{}{}", stream(method.is_server_streaming()), method.output().full_name());
            facts.insert(format!("rpc {} = ({input}) returns ({output})", method.full_name()));
        }
    }
    Ok(facts)
}

fn describe(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(values) => values.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    let oneof = field.containing_oneof().map(|oneof| format!(" in oneof {}", oneof.name())).unwrap_or_default();
    format!("{}{kind} {}{oneof}", if field.is_list() { "repeated " } else { "" }, field.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::require_all;

    fn facts_of(fields: &str) -> Facts {
        let source = tempfile::tempdir().expect("a temporary directory");
        let root = source.path().join("proto/proto");
        for directory in PACKAGE_DIRECTORIES {
            std::fs::create_dir_all(root.join(directory)).expect("a directory");
        }
        let file = format!("syntax = \"proto3\"; message Group {{ {fields} }}");
        std::fs::write(root.join("weft/v1/group.proto"), file).expect("a file");
        facts(&compile(source.path()).expect("it compiles")).expect("valid descriptors")
    }

    #[test]
    fn allows_only_additions() {
        let released = facts_of("uint32 ms = 5;");
        assert!(require_all(&released, &facts_of("uint32 ms = 5; string name = 6;")).is_ok());
        let changes = [
            "reserved 5;",
            "uint32 ms = 6;",
            "sint32 ms = 5;",
            "uint32 s = 5;",
            "repeated uint32 ms = 5;",
            "optional uint32 ms = 5;",
        ];
        for changed in changes {
            assert!(require_all(&released, &facts_of(changed)).is_err(), "{changed}");
        }
    }
}
