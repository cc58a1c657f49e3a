//! Protobuf descriptors that come from outside. `prost-reflect` panics where they are not as a compiler makes them.

use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// Files of descriptors as one pool, whose messages can be decoded.
///
/// # Errors
/// One sentence: they do not fit together, or no compiler has made them, or one of editions, which are not known here.
pub fn pool(files: Vec<FileDescriptorProto>) -> Result<DescriptorPool, String> {
    if let Some(file) = files.iter().find(|file| !matches!(file.syntax(), "" | "proto2" | "proto3")) {
        return Err(format!("{} has the syntax {:?}: use proto2 or proto3", file.name(), file.syntax()));
    }
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_protos(files).map_err(|error| error.to_string())?;
    let wrong = pool.all_messages().find(|message| message.is_map_entry() && !is_entry(message));
    wrong.map_or(Ok(()), |message| Err(format!("{} is not a valid map entry", message.full_name())))?;
    Ok(pool)
}

/// Whether a message has a key that can be one, a value, and nothing else.
fn is_entry(message: &MessageDescriptor) -> bool {
    let no_key = |kind| matches!(kind, Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_));
    let single = |number| message.get_field(number).filter(|field| !field.is_list() && !field.is_map());
    message.fields().len() == 2 && single(1).is_some_and(|key| !no_key(key.kind())) && single(2).is_some()
}
