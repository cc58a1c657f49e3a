//! Parses and writes the headers of resumable uploads, in tus 1.0 and in the similar IETF draft.
//!
//! Sources: <https://tus.io/protocols/resumable-upload>; draft-ietf-httpbis-resumable-upload.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use weft_api::checks::FORM_FIELDS_BYTES_MAX;
use weft_api::{Problem, over};
use weft_cluster_registry::registry::names::shown;
use weft_proto::v1::ErrorCode;

use super::tus::{TUS_RESUMABLE, VERSION};
use crate::request::{RequestContext, invalid};

/// The position of the request's body in the file.
pub(super) const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
/// The file's size.
pub(super) const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");
/// `1` while the file's size is unknown.
pub(super) const UPLOAD_DEFER_LENGTH: HeaderName = HeaderName::from_static("upload-defer-length");
/// Whether the file ends with the request: `?1` or `?0`.
pub(super) const UPLOAD_COMPLETE: HeaderName = HeaderName::from_static("upload-complete");
/// Comma-separated keys, each with an optional value in base64.
pub(super) const UPLOAD_METADATA: HeaderName = HeaderName::from_static("upload-metadata");
/// The content type of a tus client's data.
const TUS_CONTENT_TYPE: &str = "application/offset+octet-stream";

/// The upload headers of a request.
#[derive(Debug, Default, PartialEq)]
pub(super) struct UploadHeaders {
    pub(super) offset: Option<u64>,
    pub(super) length: Option<u64>,
    /// If `None`, the file is complete when it reaches its declared length.
    pub(super) complete: Option<bool>,
    pub(super) name: Option<String>,
    pub(super) media_type: Option<String>,
    /// The value of `Upload-Metadata`.
    pub(super) metadata: String,
    /// The request has `Tus-Resumable`.
    pub(super) is_tus: bool,
    /// The client may send the file in several requests.
    pub(super) is_resumable: bool,
}

impl UploadHeaders {
    /// Parses the headers of a request that creates an upload.
    pub(super) fn of_creation(request: &RequestContext) -> Result<UploadHeaders, Problem> {
        let mut headers = UploadHeaders::parse(request)?;
        let is_deferred = request.headers.contains_key(UPLOAD_DEFER_LENGTH);
        if is_deferred && (request.header(UPLOAD_DEFER_LENGTH) != "1" || headers.length.is_some()) {
            return Err(invalid("the header Upload-Defer-Length must be 1, and cannot be combined with Upload-Length"));
        }
        headers.is_resumable = is_deferred || headers.length.is_some() || headers.complete.is_some();
        if headers.is_tus && !headers.is_resumable {
            return Err(invalid("the file's size is missing: send Upload-Length, or Upload-Defer-Length: 1"));
        }

        let lines: Vec<&[u8]> = request.headers.get_all(UPLOAD_METADATA).iter().map(HeaderValue::as_bytes).collect();
        headers.metadata = String::from_utf8(lines.join(&b',')).map_err(|_| invalid_metadata("is not UTF-8"))?;
        let values = parse_metadata(&headers.metadata)?;
        let text = |keys: [&str; 2]| {
            let value = keys.iter().find_map(|key| values.get(key).filter(|value| !value.is_empty()))?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        headers.name = text(["filename", "name"]);
        headers.media_type = text(["filetype", "type"]);
        Ok(headers)
    }

    /// Parses the headers of a `PATCH`.
    ///
    /// Released versions of `weft file upload` send `Tus-Resumable` without a content type and expect the file's description
    /// in the last response, so such a request is not treated as tus.
    pub(super) fn of_patch(request: &RequestContext) -> Result<UploadHeaders, Problem> {
        let mut headers = UploadHeaders::parse(request)?;
        headers.is_tus &= request.headers.contains_key(CONTENT_TYPE);
        let content_type = request.header(CONTENT_TYPE).split(';').next().unwrap_or_default().trim();
        if headers.is_tus && !content_type.eq_ignore_ascii_case(TUS_CONTENT_TYPE) {
            let message = format!("the content type is {}: tus requires {TUS_CONTENT_TYPE}", shown(content_type));
            return Err(Problem::from_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
        Ok(headers)
    }

    fn parse(request: &RequestContext) -> Result<UploadHeaders, Problem> {
        let complete = match request.header(UPLOAD_COMPLETE) {
            "" => None,
            "?1" => Some(true),
            "?0" => Some(false),
            other => return Err(invalid(format!("the header {UPLOAD_COMPLETE} is {}: use ?0 or ?1", shown(other)))),
        };
        Ok(UploadHeaders {
            offset: parse_bytes(request, &UPLOAD_OFFSET)?,
            length: parse_bytes(request, &UPLOAD_LENGTH)?,
            complete,
            is_tus: request.headers.contains_key(TUS_RESUMABLE),
            ..UploadHeaders::default()
        })
    }
}

fn parse_bytes(request: &RequestContext, name: &HeaderName) -> Result<Option<u64>, Problem> {
    if !request.headers.contains_key(name) {
        return Ok(None);
    }
    let text = request.header(name.clone());
    let bytes = text.parse().ok().filter(|_| !text.starts_with('+'));
    bytes.map(Some).ok_or_else(|| invalid(format!("the header {name} is {}: use a number of bytes", shown(text))))
}

fn parse_metadata(text: &str) -> Result<BTreeMap<&str, Vec<u8>>, Problem> {
    if text.len() > FORM_FIELDS_BYTES_MAX {
        let message = format!("the header Upload-Metadata has more than {FORM_FIELDS_BYTES_MAX} bytes");
        return Err(over(ErrorCode::TooLarge, "form_fields_bytes_max", FORM_FIELDS_BYTES_MAX as u64, message).into());
    }
    let mut values = BTreeMap::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once(' ').unwrap_or((pair, ""));
        let value = STANDARD_NO_PAD.decode(value.trim().trim_end_matches('='));
        let value =
            value.map_err(|_| invalid_metadata(&format!("has a value for {} that is not base64", shown(key))))?;
        if values.insert(key, value).is_some() {
            return Err(invalid_metadata(&format!("has the key {} twice", shown(key))));
        }
    }
    Ok(values)
}

fn invalid_metadata(problem: &str) -> Problem {
    invalid(format!("the header Upload-Metadata {problem}"))
}

/// Writes an upload's progress.
pub(super) fn write_progress(headers: &mut HeaderMap, bytes: u64, length: Option<u64>, is_complete: bool) {
    headers.insert(TUS_RESUMABLE, VERSION);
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
    fn metadata_has_unique_keys_with_base64_values() {
        let values = parse_metadata("filename w5xiZXIucGRm, is_confidential,padded YQ==,unpadded YQ").expect("valid");
        assert_eq!(values["filename"], "Über.pdf".as_bytes());
        assert!(values["is_confidential"].is_empty());
        assert_eq!(values["padded"], values["unpadded"]);
        assert!(parse_metadata("filename !").is_err());
        assert!(parse_metadata("a YQ==,a Yg==").is_err());
    }

    #[test]
    fn fuzz_upload_metadata() {
        weft_fuzz::run(&[b"filename w5xiZXIucGRm, flag,type YQ==".to_vec()], |input| {
            let text = String::from_utf8_lossy(input);
            if let Ok(values) = parse_metadata(&text) {
                assert!(values.keys().all(|key| !key.is_empty() && !key.contains([' ', ','])));
            }
        });
    }
}
