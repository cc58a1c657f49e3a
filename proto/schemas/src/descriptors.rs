//! Validates untrusted protobuf descriptors. `prost-reflect` panics on some descriptors that no compiler would produce.

use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// The reason why descriptors cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PoolError(String);

/// Builds a descriptor pool whose messages are safe to decode.
///
/// # Errors
/// The files are inconsistent, have a malformed map entry, or use editions, which are not supported.
pub fn pool(files: Vec<FileDescriptorProto>) -> Result<DescriptorPool, PoolError> {
    if let Some(file) = files.iter().find(|file| !matches!(file.syntax(), "" | "proto2" | "proto3")) {
        return Err(PoolError(format!("{} has the syntax {:?}: use proto2 or proto3", file.name(), file.syntax())));
    }
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_protos(files).map_err(|error| PoolError(error.to_string()))?;
    let wrong = pool.all_messages().find(|message| message.is_map_entry() && !is_entry(message));
    wrong.map_or(Ok(()), |message| Err(PoolError(format!("{} is not a valid map entry", message.full_name()))))?;
    Ok(pool)
}

/// Returns whether a map entry has exactly two singular fields: a key of a valid key type, and a value.
fn is_entry(message: &MessageDescriptor) -> bool {
    let no_key = |kind| matches!(kind, Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_));
    let single = |number| message.get_field(number).filter(|field| !field.is_list() && !field.is_map());
    message.fields().len() == 2 && single(1).is_some_and(|key| !no_key(key.kind())) && single(2).is_some()
}
