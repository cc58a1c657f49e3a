//! Validates the settings and the handler of a consumer group.

use weft_cluster_registry::registry::{HANDLE, HANDLE_BATCH, check_handler, names};
use weft_formats::convert::Accept;
use weft_proto::internal::v1::HandlerRecord;
use weft_proto::v1::{self, ErrorCode};

use crate::error;
use crate::records::fixed_handler_method;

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
    let handler = HandlerRecord { service, method, structured };
    check_handler(&handler).map_err(|message| error(ErrorCode::InvalidArgument, message))?;
    if handler.service.starts_with(names::THRIFT) && handler.method == HANDLE_BATCH {
        let message =
            format!("Thrift handlers receive one event at a time: bind {}/{}", handler.service, weft_thrift::HANDLE);
        return Err(error(ErrorCode::InvalidArgument, message));
    }
    Ok(handler)
}
