//! `weft schema`.

use std::io::Read;
use std::path::Path;

use prost::Message;
use prost_reflect::DescriptorPool;
use serde_json::{Value, json};
use weft_cli_base::args::{CompatibilityRule, Schema as Command, SchemaFile, SchemaType};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::schema_definition::Kind;
use weft_sdk::{Compatibility, Event, ProtobufSchema, Schema, SchemaDefinition, ThriftSchema};

use super::{proto_source, thrift};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let schemas = client.schemas();
    match command {
        Command::Set { topic, schema } => {
            let set = schemas.set(&topic, definition(&schema)?, rule(&schema)).await?;
            let text = format!("topic {topic} now validates events against schema version {}", set.version);
            output.print_result(&schema_json(&set), text)
        }
        Command::Show { topic, version } => show(&schemas.describe(&topic, version).await?, output),
        Command::List => list(&schemas.list().await?, output),
        Command::Delete { topic } => {
            schemas.delete(&topic).await?;
            output.print_result(&json!({"deleted": topic}), format_args!("deleted the schema of topic {topic}"))
        }
        Command::Check { topic, is_schema: true, file, .. } => {
            let version = schemas.check_next(&topic, definition(&file)?, rule(&file)).await?;
            let text = match version {
                0 => format!("the schema is valid as the first schema of topic {topic}"),
                version => format!("the schema is compatible with version {version} of topic {topic}"),
            };
            output.print_result(&json!({"fits": true, "version": version}), text)
        }
        Command::Check { topic, content_type, file, .. } => {
            let datacontenttype = content_type.unwrap_or_default();
            let event = Event { data: read(&file.file)?.into(), datacontenttype, ..Event::default() };
            let version = schemas.check(&topic, event).await?;
            let text = match version {
                0 => format!("topic {topic} has no schema and accepts any event"),
                version => format!("the data is valid for schema version {version} of topic {topic}"),
            };
            output.print_result(&json!({"fits": true, "version": version}), text)
        }
    }
}

fn rule(file: &SchemaFile) -> Compatibility {
    match file.compatibility {
        None => Compatibility::Unspecified,
        Some(CompatibilityRule::None) => Compatibility::None,
        Some(CompatibilityRule::Backward) => Compatibility::Backward,
        Some(CompatibilityRule::Forward) => Compatibility::Forward,
        Some(CompatibilityRule::Full) => Compatibility::Full,
    }
}

fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = match file.to_str() {
        Some("-") => std::io::stdin().read_to_end(&mut bytes).map(drop),
        _ => std::fs::read(file).map(|read| bytes = read),
    };
    read.map_err(|error| Failure::invalid(format!("cannot read {}: {error}", file.display())))?;
    Ok(bytes)
}

fn read_text(file: &Path) -> Result<String, Failure> {
    weft_common::text::decode(&read(file)?).map_err(|error| Failure::invalid(format!("{}: {error}", file.display())))
}

fn has_extension(file: &Path, wanted: &str) -> bool {
    file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
}

/// Reads a schema from its file.
pub(super) fn definition(schema: &SchemaFile) -> Result<SchemaDefinition, Failure> {
    let file = &schema.file;
    let name = schema.message.clone().unwrap_or_default();
    let kind = match schema.kind {
        SchemaType::JsonSchema => {
            let text = read_text(file)?;
            if is_proto(file, &text) {
                let hint = "this looks like a .proto file: add --type protobuf --message NAME";
                return Err(Failure::invalid(format!("{}: {hint}", file.display())));
            }
            for warning in weft_schemas::json_schema_warnings(text.as_bytes()) {
                eprintln!("weft: warning: {warning}");
            }
            Kind::JsonSchema(text)
        }
        SchemaType::Protobuf => {
            let descriptors = descriptors(file)?.into();
            Kind::Protobuf(ProtobufSchema { descriptors, message: name })
        }
        SchemaType::Thrift => {
            let is_source = has_extension(file, "thrift");
            let description = if is_source { thrift::description(file, &name)? } else { read_text(file)? };
            Kind::Thrift(ThriftSchema { description, name })
        }
    };
    Ok(SchemaDefinition { kind: Some(kind) })
}

/// Detects a .proto source file that was passed as a JSON Schema. `text` is the file's contents.
fn is_proto(file: &Path, text: &str) -> bool {
    let is_syntax_line = |line: &str| line.trim_start().starts_with("syntax") && line.contains("proto");
    let is_json = text.trim_start().starts_with('{');
    !is_json && (has_extension(file, "proto") || text.lines().any(is_syntax_line))
}

/// Compiles a .proto file to descriptors. Any other file is read as an encoded descriptor set.
pub(super) fn descriptors(file: &Path) -> Result<Vec<u8>, Failure> {
    if !has_extension(file, "proto") {
        return read(file);
    }
    let compiled = proto_source::compile(file, &[]);
    Ok(compiled.map_err(|error| Failure::invalid(format!("{}: {error}", file.display())))?.encode_to_vec())
}

fn compatibility(schema: &Schema) -> &'static str {
    match schema.compatibility() {
        Compatibility::Backward => "backward",
        Compatibility::Forward => "forward",
        Compatibility::Full => "full",
        Compatibility::None | Compatibility::Unspecified => "none",
    }
}

fn kind(schema: &Schema) -> Option<&Kind> {
    schema.definition.as_ref()?.kind.as_ref()
}

/// Parses the JSON of a stored schema, which keeps the byte order mark that its client has sent.
pub(super) fn parse_stored(text: &str) -> Option<Value> {
    serde_json::from_slice(weft_common::text::without_bom(text.as_bytes())).ok()
}

fn schema_json(schema: &Schema) -> Value {
    let mut object = json!({
        "topic": schema.topic, "version": schema.version, "first_version": schema.first_version,
        "compatibility": compatibility(schema), "created_ms": schema.created_ms,
    });
    match kind(schema) {
        Some(Kind::JsonSchema(text)) => {
            object["type"] = json!("json-schema");
            if !text.is_empty() {
                object["schema"] = parse_stored(text).unwrap_or_else(|| json!(text));
            }
        }
        Some(Kind::Protobuf(schema)) => {
            object["type"] = json!("protobuf");
            object["message"] = json!(schema.message);
            if !schema.descriptors.is_empty() {
                object["descriptors"] = json!(encode::encode(&schema.descriptors));
            }
        }
        Some(Kind::Thrift(schema)) => {
            object["type"] = json!("thrift");
            object["struct"] = json!(schema.name);
            if !schema.description.is_empty() {
                object["description"] = parse_stored(&schema.description).unwrap_or_default();
            }
        }
        None => {}
    }
    object
}

fn list(schemas: &[Schema], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(schemas.iter().map(schema_json)));
    }
    let row = |schema: &Schema| {
        let kind = match kind(schema) {
            Some(Kind::Protobuf(schema)) => format!("protobuf {}", schema.message),
            Some(Kind::Thrift(schema)) => format!("thrift {}", schema.name),
            _ => "json-schema".to_owned(),
        };
        vec![schema.topic.clone(), schema.version.to_string(), kind, compatibility(schema).to_owned()]
    };
    output.table(&["topic", "version", "type", "compatibility"], schemas.iter().map(row).collect())
}

/// Prints only the schema, so that stdout can be redirected to a file.
fn show(schema: &Schema, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(schema_json(schema));
    }
    match kind(schema) {
        Some(Kind::JsonSchema(text)) => output.document(text.trim_end()),
        Some(Kind::Protobuf(schema)) => output.document(outline(schema)?.trim_end()),
        Some(Kind::Thrift(schema)) => output.document(schema.description.trim_end()),
        None => Ok(()),
    }
}

/// Lists the messages and fields of the file that defines the schema's message.
fn outline(schema: &ProtobufSchema) -> Result<String, Failure> {
    let unreadable = |error: &dyn std::fmt::Display| {
        Failure::failed(format!("cannot read the topic's protobuf descriptors: {error}"))
    };
    let pool = DescriptorPool::decode(&schema.descriptors[..]).map_err(|error| unreadable(&error))?;
    let message = pool.get_message_by_name(&schema.message);
    let file = message.ok_or_else(|| unreadable(&"the message is missing"))?.parent_file();
    let mut text = String::new();
    for message in file.messages() {
        text += &format!("message {} {{\n", message.full_name());
        for field in message.fields() {
            let repeated = if field.is_list() { "repeated " } else { "" };
            text += &format!("  {repeated}{:?} {} = {};\n", field.kind(), field.name(), field.number());
        }
        text += "}\n";
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_sources_in_utf16_and_with_upper_case_extensions() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let file = directory.path().join(name);
            let text = format!("\u{FEFF}{text}");
            std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
            file
        };
        let proto = descriptors(&write("ITEM.PROTO", "syntax = \"proto3\"; message Item {}")).unwrap();
        assert!(DescriptorPool::decode(&proto[..]).unwrap().get_message_by_name("Item").is_some());

        let file = write("ITEM.THRIFT", "struct Item { 1: string colour }");
        let schema = SchemaFile { file, kind: SchemaType::Thrift, message: Some("Item".into()), compatibility: None };
        let Some(Kind::Thrift(thrift)) = definition(&schema).unwrap().kind else { panic!("it is not Thrift") };
        assert!(serde_json::from_str::<Value>(&thrift.description).unwrap().to_string().contains("colour"));
    }

    #[test]
    fn compiles_proto_files_with_a_byte_order_mark() {
        let directory = tempfile::tempdir().unwrap();
        let imports = "import \"item.proto\"; import \"google/protobuf/empty.proto\";";
        for (name, body) in [("item.proto", "message Item {}"), ("order.proto", imports)] {
            std::fs::write(directory.path().join(name), format!("\u{FEFF}syntax = \"proto3\"; {body}")).unwrap();
        }
        let Ok(descriptors) = descriptors(&directory.path().join("order.proto")) else { panic!("it does not compile") };
        assert!(DescriptorPool::decode(&descriptors[..]).unwrap().get_message_by_name("Item").is_some());
    }

    #[test]
    fn shows_a_stored_schema_with_a_byte_order_mark() {
        let kind = Some(Kind::JsonSchema("\u{FEFF}{\"type\": \"object\"}".into()));
        let stored = Schema { definition: Some(SchemaDefinition { kind }), ..Schema::default() };
        assert_eq!(schema_json(&stored)["schema"], json!({"type": "object"}));
    }

    #[test]
    fn detects_proto_file_passed_as_json_schema() {
        let source = "// Orders.\nsyntax = \"proto3\";\nmessage Order {}";
        for (file, text) in [("shop.proto", "message Order {}"), ("-", source)] {
            assert!(is_proto(Path::new(file), text), "{file}");
        }
        for text in [r#"{"title": "proto"}"#, "true", "{"] {
            assert!(!is_proto(Path::new("order.json"), text), "{text}");
        }
    }
}
