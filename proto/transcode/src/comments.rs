//! Extracts comments from .proto descriptors.

use prost_reflect::{FileDescriptor, ServiceDescriptor};

/// Returns the leading comment of the element at a `SourceCodeInfo` path, on one line. It is empty if there is none.
pub(crate) fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let comment = locations.filter(|location| location.path == path).find_map(|it| it.leading_comments.as_deref());
    comment.unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns a service's leading comment.
pub(crate) fn of_service(service: &ServiceDescriptor) -> String {
    comment(&service.parent_file(), service.path())
}
