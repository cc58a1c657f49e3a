//! Validates the settings and the handler of a consumer group.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use weft_cluster_registry::registry::{HANDLE, HANDLE_BATCH, check_handler, check_signing_keys, names};
use weft_formats::convert::Accept;
use weft_proto::internal::v1::{HandlerRecord, SigningKeys};
use weft_proto::v1::{self, ErrorCode};

use crate::error;
use crate::records::fixed_handler_method;

/// The prefix of a symmetric secret in Standard Webhooks.
const SECRET_PREFIX: &str = "whsec_";

/// Validates the `accept` setting, which the registry cannot parse.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn check_accept(settings: Option<&v1::GroupSettings>) -> Result<(), v1::Error> {
    let accept = Accept::parse(settings.map_or("", v1::GroupSettings::accept));
    let accept = accept.map_err(|reason| error(ErrorCode::InvalidArgument, format!("accept: {reason}")))?;
    let Some(unwritten) = accept.first_unsupported() else { return Ok(()) };
    let formats = "application/json, application/msgpack, application/cbor, application/xml or application/protobuf";
    Err(error(
        ErrorCode::InvalidArgument,
        format!("accept: conversion to {unwritten:.64} is not supported; use {formats}"),
    ))
}

/// Validates a handler and returns its registry record, in which Thrift services and webhooks also have the method `Handle`.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn handler_record(service: String, method: String, structured: bool) -> Result<HandlerRecord, v1::Error> {
    let method = if fixed_handler_method(&service) == Some(&*method) { HANDLE.to_owned() } else { method };
    let handler = HandlerRecord { service, method, structured, skip_handshake: false };
    check_handler(&handler).map_err(|message| error(ErrorCode::InvalidArgument, message))?;
    if handler.service.starts_with(names::THRIFT) && handler.method == HANDLE_BATCH {
        let message =
            format!("Thrift handlers receive one event at a time: bind {}/{}", handler.service, weft_thrift::HANDLE);
        return Err(error(ErrorCode::InvalidArgument, message));
    }
    Ok(handler)
}

/// Decodes the secrets with which the requests to `handler` are to be signed. Returns `None` if there are none.
///
/// # Errors
/// `INVALID_ARGUMENT`, with a message that quotes no secret.
pub fn signing_keys(handler: &HandlerRecord, secrets: &[String]) -> Result<Option<SigningKeys>, v1::Error> {
    if secrets.is_empty() {
        return Ok(None);
    }
    let mut keys = SigningKeys::default();
    for (index, secret) in secrets.iter().enumerate() {
        let encoded = secret.trim().trim_end_matches('=').strip_prefix(SECRET_PREFIX);
        let Some(key) = encoded.and_then(|encoded| STANDARD_NO_PAD.decode(encoded).ok()) else {
            let message = format!(
                "secret {} is not {SECRET_PREFIX} followed by Base64: create one with `echo {SECRET_PREFIX}$(openssl rand -base64 32)`",
                index + 1
            );
            return Err(error(ErrorCode::InvalidArgument, message));
        };
        keys.keys.push(key.into());
    }
    check_signing_keys(handler, &keys).map_err(|message| error(ErrorCode::InvalidArgument, message))?;
    Ok(Some(keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_secrets_and_never_quotes_them() {
        let handler = handler_record("https://shop.example/".into(), String::new(), false).expect("a webhook");
        let decode = |secret: &str| signing_keys(&handler, &[secret.to_owned()]);
        let encoded = STANDARD_NO_PAD.encode([0xfb; 32]);
        for secret in [format!("whsec_{encoded}"), format!("whsec_{encoded}=\n")] {
            assert_eq!(decode(&secret), Ok(Some(SigningKeys { keys: vec![vec![0xfb; 32].into()] })));
        }
        assert_eq!(signing_keys(&handler, &[]), Ok(None));

        for secret in
            [encoded.clone(), format!("whsk_{encoded}"), format!("whsec_{encoded}!"), format!("whsec_{encoded:.8}")]
        {
            let refused = decode(&secret).expect_err("it is invalid");
            assert_eq!(refused.code(), ErrorCode::InvalidArgument);
            assert!(!refused.message.contains(&encoded[..8]), "{}", refused.message);
        }
    }
}
