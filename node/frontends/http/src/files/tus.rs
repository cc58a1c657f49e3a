//! Parses the headers of resumable uploads, in tus 1.0 and in the similar IETF draft.
//!
//! Sources: <https://tus.io/protocols/resumable-upload>; draft-ietf-httpbis-resumable-upload.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use weft_api::Problem;
use weft_cluster::registry::names::shown;

use crate::request::{RequestContext, invalid};

/// Bytes of the file before those of the request.
pub(super) const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
/// The file's size.
pub(super) const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");
/// Whether the file ends with the request: `?1` or `?0`.
pub(super) const UPLOAD_COMPLETE: HeaderName = HeaderName::from_static("upload-complete");
/// The version of tus.
pub(super) const TUS_RESUMABLE: HeaderName = HeaderName::from_static("tus-resumable");
/// The file's name and type: names, each with a value in base64, between commas.
const UPLOAD_METADATA: HeaderName = HeaderName::from_static("upload-metadata");

/// What the headers say.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Announced {
    pub(super) offset: Option<u64>,
    pub(super) length: Option<u64>,
    /// `None`: it is at its end when it is as long as announced.
    pub(super) complete: Option<bool>,
    pub(super) name: Option<String>,
    pub(super) media_type: Option<String>,
    /// The client knows that uploads may come in pieces.
    pub(super) is_resumable: bool,
}

impl Announced {
    pub(super) fn of(asked: &RequestContext) -> Result<Announced, Problem> {
        let number = |name: HeaderName| match asked.headers.contains_key(&name) {
            false => Ok(None),
            true => {
                let text = asked.header(name.clone());
                let wrong = || invalid(format!("the header {name} is {}: use a number of bytes", shown(text)));
                text.parse().map(Some).map_err(|_| wrong())
            }
        };
        let complete = match asked.header(UPLOAD_COMPLETE) {
            "" => None,
            "?1" => Some(true),
            "?0" => Some(false),
            other => return Err(invalid(format!("the header {UPLOAD_COMPLETE} is {}: use ?0 or ?1", shown(other)))),
        };
        let metadata = |names: [&str; 2]| metadata(asked.header(UPLOAD_METADATA), names);
        let (offset, length) = (number(UPLOAD_OFFSET)?, number(UPLOAD_LENGTH)?);
        Ok(Announced {
            offset,
            length,
            complete,
            name: metadata(["filename", "name"]),
            media_type: metadata(["filetype", "type"]),
            is_resumable: length.is_some() || complete.is_some() || asked.headers.contains_key(TUS_RESUMABLE),
        })
    }
}

/// The value of the first of these names that is there.
fn metadata(text: &str, names: [&str; 2]) -> Option<String> {
    let pair = |pair: &str| {
        let (name, value) = pair.trim().split_once(' ')?;
        names.contains(&name).then(|| STANDARD.decode(value.trim()).ok())?
    };
    text.split(',').find_map(pair).map(|value| String::from_utf8_lossy(&value).into_owned())
}

/// Says how far an upload is.
pub(super) fn write(headers: &mut HeaderMap, bytes: u64, length: Option<u64>, is_complete: bool) {
    headers.insert(TUS_RESUMABLE, HeaderValue::from_static("1.0.0"));
    headers.insert(UPLOAD_OFFSET, bytes.into());
    headers.insert(UPLOAD_COMPLETE, HeaderValue::from_static(if is_complete { "?1" } else { "?0" }));
    if let Some(length) = length {
        headers.insert(UPLOAD_LENGTH, length.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_of_tus_has_name_and_type() {
        let text = "filename w5xiZXIucGRm, is_confidential,filetype YXBwbGljYXRpb24vcGRm";
        assert_eq!(metadata(text, ["filename", "name"]).as_deref(), Some("Über.pdf"));
        assert_eq!(metadata(text, ["filetype", "type"]).as_deref(), Some("application/pdf"));
        assert_eq!(metadata("filename !", ["filename", "name"]), None);
    }
}
