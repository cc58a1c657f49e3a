//! Compiles the .proto files with protox, so that a fresh machine needs no protoc.

use std::fmt::Write;
use std::path::Path;

use prost_types::FileDescriptorSet;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    let grpc = std::env::var_os("CARGO_FEATURE_GRPC").is_some();
    let mut files = vec![
        "weft/v1/errors.proto",
        "weft/v1/events.proto",
        "weft/v1/cluster.proto",
        "weft/v1/policies.proto",
        "weft/v1/services.proto",
        "weft/v1/ownership.proto",
        "weft/v1/calls.proto",
        "weft/v1/traffic.proto",
        "weft/v1/handlers.proto",
        "weft/v1/schedules.proto",
        "weft/v1/schemas.proto",
        "weft/v1/access.proto",
        "weft/v1/backups.proto",
        "weft/v1/kafka.proto",
        "weft/demo/v1/greeter.proto",
        "weft/internal/v1/caller.proto",
        "weft/internal/v1/raft.proto",
        "weft/internal/v1/handlers.proto",
        "weft/internal/v1/health.proto",
        "weft/internal/v1/outputs.proto",
        "weft/internal/v1/ownership.proto",
        "weft/internal/v1/kafka.proto",
        "weft/internal/v1/kafka_consumer.proto",
        "weft/internal/v1/transactions.proto",
        "weft/internal/v1/rates.proto",
        "weft/internal/v1/traffic.proto",
        "weft/internal/v1/registry.proto",
        "weft/internal/v1/shard.proto",
        "weft/internal/v1/call.proto",
        "weft/internal/v1/durable.proto",
        "weft/internal/v1/tunnel.proto",
        "weft/internal/v1/agent.proto",
        "weft/internal/v1/agent_table.proto",
        "weft/internal/v1/timed.proto",
        "weft/internal/v1/decisions.proto",
        "weft/internal/v1/link.proto",
    ];
    if grpc {
        files.push("opentelemetry/proto/collector/trace/v1/trace_service.proto");
    }
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, [root])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    for (package, name) in [("weft.v1", "weft_v1.bin"), ("weft.demo.v1", "weft_demo_v1.bin")] {
        let file = descriptors.file.iter().filter(|file| file.package() == package).cloned().collect();
        let set = FileDescriptorSet { file };
        std::fs::write(out.join(name), prost::Message::encode_to_vec(&set))?;
    }
    std::fs::write(out.join("error_meaning.rs"), error_meaning(&descriptors)?)?;

    tonic_prost_build::configure()
        .build_server(grpc)
        .build_client(grpc)
        .bytes(".")
        .btree_map(".")
        // Errors are part of most results, so a rare detail must not enlarge them.
        .boxed(".weft.v1.Error.lost")
        .boxed(".weft.internal.v1.InstanceRecord.owner")
        .skip_debug([".weft.internal.v1.SigningKeys"])
        .compile_fds(descriptors)?;
    Ok(())
}

/// Generates the function `error_meaning` from the comments in errors.proto, which are the only source of these texts.
fn error_meaning(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn std::error::Error>> {
    /// Field numbers of a file's `enum_type` and an enum's `value` in descriptor.proto, as used in source location
    /// paths.
    const ENUM_TYPE: i32 = 5;
    const VALUE: i32 = 2;
    let file = descriptors.file.iter().find(|file| file.name() == "weft/v1/errors.proto").ok_or("no errors.proto")?;
    let at = file.enum_type.iter().position(|it| it.name() == "ErrorCode").ok_or("no enum ErrorCode")?;
    let comment = |value: usize| {
        let path = [ENUM_TYPE, at as i32, VALUE, value as i32];
        let mut locations = file.source_code_info.iter().flat_map(|info| &info.location);
        let location = locations.find(|location| location.path == path)?;
        Some(location.leading_comments().split_whitespace().collect::<Vec<_>>().join(" "))
    };
    let mut text = String::from(
        "/// Returns the one-sentence description of a code.\n\
         pub const fn error_meaning(code: ErrorCode) -> &'static str {\n    match code as i32 {\n",
    );
    for (index, value) in file.enum_type[at].value.iter().enumerate() {
        writeln!(text, "        {} => {:?},", value.number(), comment(index).unwrap_or_default())?;
    }
    text.push_str("        _ => \"\",\n    }\n}\n");
    Ok(text)
}
