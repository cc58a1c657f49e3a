//! Validates the protobuf descriptors of a gRPC service, which make reflection on its instances unnecessary.

use bytes::Bytes;
use prost::Message;
use prost_types::FileDescriptorSet;
use weft_proto::v1::{Error, ErrorCode};

use crate::error;

/// Validates a `google.protobuf.FileDescriptorSet` for a service with the names `called`, and removes its comments.
///
/// # Errors
/// `INVALID_ARGUMENT` if the set is malformed, lacks an import, or defines none of the names in `called`.
pub fn check_descriptors(set: &Bytes, called: &[String]) -> Result<Bytes, Error> {
    let invalid = |message| error(ErrorCode::InvalidArgument, message);
    if set.is_empty() {
        return Ok(Bytes::new());
    }
    let unreadable = |_| invalid("the descriptors are not a valid google.protobuf.FileDescriptorSet".to_owned());
    let mut read = FileDescriptorSet::decode(&set[..]).map_err(unreadable)?;
    for file in &mut read.file {
        file.source_code_info = None;
    }
    let stripped = read.encode_to_vec().into();
    let pool = weft_schemas::pool(read.file).map_err(|fault| {
        invalid(format!("the descriptors are invalid: {fault}; generate them with `protoc --include_imports`"))
    })?;
    let services: Vec<String> = pool.services().map(|service| service.full_name().to_owned()).collect();
    if !called.is_empty() && !called.iter().any(|name| services.contains(name)) {
        return Err(invalid(format!("the descriptors define {services:?}, but the service is called as {called:?}")));
    }
    Ok(stripped)
}

#[cfg(test)]
mod tests {
    use prost_types::{FileDescriptorProto, SourceCodeInfo};

    use super::*;

    #[test]
    fn requires_complete_descriptors_and_strips_comments() {
        let file = FileDescriptorProto { name: Some("shop.proto".into()), ..Default::default() };
        let checked = |file: FileDescriptorProto| {
            let set = FileDescriptorSet { file: vec![file] };
            check_descriptors(&set.encode_to_vec().into(), &[]).map_err(|refusal| refusal.message)
        };
        let bare = checked(file.clone()).expect("it is good");
        let commented = FileDescriptorProto { source_code_info: Some(SourceCodeInfo::default()), ..file.clone() };
        assert_eq!(checked(commented), Ok(bare));
        let cut = checked(FileDescriptorProto { dependency: vec!["none.proto".into()], ..file });
        assert!(cut.as_ref().is_err_and(|why| why.contains("--include_imports")), "{cut:?}");
        let text = super::check_descriptors(&Bytes::from_static(b"syntax"), &[]);
        assert!(text.is_err_and(|refusal| refusal.message.contains("FileDescriptorSet")));
    }
}
