//! `weft schema`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub enum Schema {
    /// Set a topic's schema, or add a new version.
    ///
    /// From then on, events that violate the schema are rejected.
    #[command(after_help = "Examples:
  weft schema set orders order.json
  weft schema set orders order.json --compatibility none
  weft schema set orders shop.proto --type protobuf --message shop.Order
  weft schema set orders shop.thrift --type thrift --struct Order")]
    Set {
        /// Topic name.
        topic: String,
        #[command(flatten)]
        schema: SchemaFile,
    },
    /// Print a topic's schema.
    ///
    /// A protobuf schema is printed as an outline of its messages, and a Thrift schema as its JSON description.
    Show {
        /// Topic name.
        topic: String,
        /// Schema version. Default: the latest.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        version: Option<u32>,
    },
    /// List the topics that have a schema.
    List,
    /// Delete all versions of a topic's schema, so that it accepts any event.
    Delete {
        /// Topic name.
        topic: String,
    },
    /// Validate event data or a new schema version without changing anything.
    #[command(after_help = "Examples:
  echo '{\"total\": 5}' | weft schema check orders -
  weft schema check orders order-2.json --schema")]
    Check {
        /// Topic name.
        topic: String,
        /// Treat FILE as a new schema version instead of event data.
        #[arg(long = "schema")]
        is_schema: bool,
        /// Media type of the event data. Default: the media type of the topic's schema.
        #[arg(long, value_name = "TYPE", conflicts_with = "is_schema")]
        content_type: Option<String>,
        #[command(flatten)]
        file: SchemaFile,
    },
}

#[derive(Debug, Args)]
pub struct SchemaFile {
    /// File to read. Use - for stdin.
    pub file: PathBuf,
    /// Schema language.
    #[arg(long = "type", value_enum, value_name = "TYPE", default_value = "json-schema")]
    pub kind: SchemaType,
    /// Fully qualified name of the protobuf message or Thrift struct that events contain. Required for those types.
    #[arg(long, visible_alias = "struct", value_name = "NAME")]
    #[arg(required_if_eq_any([("kind", "protobuf"), ("kind", "thrift")]))]
    pub message: Option<String>,
    /// Compatibility rule between consecutive versions. Default: the topic's current rule, or backward for its first
    /// schema.
    #[arg(long, value_enum, value_name = "RULE")]
    pub compatibility: Option<CompatibilityRule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SchemaType {
    /// JSON Schema, draft 4 to 2020-12.
    JsonSchema,
    /// A .proto file (imports are resolved in its directory) or a descriptor set from protoc.
    Protobuf,
    /// A .thrift file or the output of `thrift --gen json:merge`.
    Thrift,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum CompatibilityRule {
    /// No compatibility check.
    None,
    /// Consumers that use the new version can read events written with the old one.
    Backward,
    /// Consumers that use the old version can read events written with the new one.
    Forward,
    /// Both backward and forward.
    Full,
}
