//! Limits the length of names in descriptors. A descriptor pool stores the full name of every definition, so one long package name
//! would be copied thousands of times.

use prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use crate::{FieldError, fault};

/// The longest full name in a new protobuf schema (`schema_name_bytes_max`).
pub const NAME_BYTES_MAX: usize = 512;

pub(super) fn check(files: &[FileDescriptorProto]) -> Result<(), FieldError> {
    let longest = files.iter().map(|file| {
        let services = file.service.iter().map(|service| service.name().len());
        let inner = longest_in_scope(&file.message_type, &file.enum_type, &file.extension);
        file.package().len() + 1 + services.fold(inner, usize::max)
    });
    match longest.max() {
        Some(bytes) if bytes > NAME_BYTES_MAX => {
            Err(fault(format!("a full name has {bytes} bytes; the limit is {NAME_BYTES_MAX} (schema_name_bytes_max)")))
        }
        _ => Ok(()),
    }
}

fn longest_in_scope(
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    fields: &[FieldDescriptorProto],
) -> usize {
    let messages = messages.iter().map(|message| {
        let nested = longest_in_scope(&message.nested_type, &message.enum_type, &message.extension);
        message.name().len() + 1 + nested.max(longest_in_scope(&[], &[], &message.field))
    });
    let values = enums.iter().flat_map(|it| &it.value).map(|value| value.name().len());
    let enums = enums.iter().map(|it| it.name().len());
    messages.chain(enums).chain(values).chain(fields.iter().map(|field| field.name().len())).max().unwrap_or(0)
}
