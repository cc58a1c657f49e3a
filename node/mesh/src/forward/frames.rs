//! Encodes calls as frames on links. Headers are written directly from their fields, and bodies are not copied.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_link::FrameParts;
use weft_proto::internal::v1::{
    CallAnswer, CallFailure, CallFrame, CallHead, CallHeader, CallOpen, CallProtocol, SlotRoute, call_answer,
    call_frame, call_open,
};

use crate::call::failure::{CallError, ProxyFailure};
use crate::call::protocol::{Fields, Head};

/// Field numbers of call.proto.
mod field {
    pub(crate) const HEAD_INSTANCE: u32 = 1;
    pub(crate) const HEAD_PATH: u32 = 2;
    pub(crate) const HEAD_AUTHORITY: u32 = 3;
    pub(crate) const HEAD_HEADERS: u32 = 4;
    pub(crate) const HEAD_TIMEOUT: u32 = 5;
    pub(crate) const HEAD_CALL: u32 = 6;
    pub(crate) const HEAD_BODY: u32 = 7;
    pub(crate) const HEAD_CALLER: u32 = 8;
    pub(crate) const HEAD_PROTOCOL: u32 = 90;
    pub(crate) const NAME: u32 = 1;
    pub(crate) const VALUE: u32 = 2;
    pub(crate) const OPEN_HEAD: u32 = 1;
    pub(crate) const ANSWER_WHOLE: u32 = 1;
    pub(crate) const WHOLE_STATUS: u32 = 1;
    pub(crate) const WHOLE_HEADERS: u32 = 2;
    pub(crate) const WHOLE_TRAILERS: u32 = 3;
    pub(crate) const WHOLE_DATA: u32 = 4;
    pub(crate) const FRAME_RESPONSE: u32 = 1;
    pub(crate) const FRAME_DATA: u32 = 2;
    pub(crate) const FRAME_TRAILERS: u32 = 3;
    pub(crate) const RESPONSE_STATUS: u32 = 1;
    pub(crate) const RESPONSE_HEADERS: u32 = 2;
    pub(crate) const RESPONSE_END: u32 = 3;
    pub(crate) const TRAILERS: u32 = 1;
}

/// Approximate size of an encoded call head without its headers.
const HEAD_BYTES: usize = 128;
/// Maximum number of headers or trailers in a frame. HTTP/2 counts 32 bytes per header, so its own limits allow fewer.
pub(crate) const HEADERS_MAX: usize = 16_384;

/// Encodes a complete call as a single link request.
pub(crate) fn whole_call<'a>(
    instance: InstanceId,
    caller: &Caller,
    request: &impl Head,
    left: Option<Duration>,
    id: u64,
    body: impl Iterator<Item = &'a Bytes> + Clone,
) -> FrameParts {
    let mut head = head(instance, caller, request, left, id);
    let bytes: usize = body.clone().map(Bytes::len).sum();
    if bytes > 0 {
        key(&mut head, field::HEAD_BODY, bytes);
    }
    let mut parts = FrameParts::with_capacity(3);
    parts.push(head.freeze());
    parts.extend(body.cloned());
    parts
}

/// Encodes the first frame of a call that has its own stream.
pub(crate) fn open(instance: InstanceId, caller: &Caller, request: &impl Head, left: Option<Duration>) -> FrameParts {
    let head = head(instance, caller, request, left, 0);
    let mut open = BytesMut::with_capacity(8);
    key(&mut open, field::OPEN_HEAD, head.len());
    vec![open.freeze(), head.freeze()]
}

/// Returns the field that adds a route to a [`whole_call`]. It goes before the call's parts.
pub(crate) fn whole_call_route(route: SlotRoute) -> Bytes {
    CallHead { route: Some(route), ..CallHead::default() }.encode_to_vec().into()
}

/// Returns the field that adds a route to an [`open`] frame. Protobuf merges the two heads.
pub(crate) fn open_route(route: SlotRoute) -> Bytes {
    let head = CallHead { route: Some(route), ..CallHead::default() };
    CallOpen { open: Some(call_open::Open::Head(head)) }.encode_to_vec().into()
}

/// Returns the field that makes the timeout of a [`whole_call`] begin when it is sent to the instance.
pub(crate) fn whole_call_timer() -> Bytes {
    CallHead { timeout_from_send: true, ..CallHead::default() }.encode_to_vec().into()
}

/// Like [`whole_call_timer`], for an [`open`] frame.
pub(crate) fn open_timer() -> Bytes {
    let head = CallHead { timeout_from_send: true, ..CallHead::default() };
    CallOpen { open: Some(call_open::Open::Head(head)) }.encode_to_vec().into()
}

fn head(instance: InstanceId, caller: &Caller, request: &impl Head, left: Option<Duration>, id: u64) -> BytesMut {
    let mut out = BytesMut::with_capacity(HEAD_BYTES + headers_bytes(request));
    let Fields { path, authority, headers: pairs, .. } = request.fields();
    number(&mut out, field::HEAD_INSTANCE, instance.0);
    bytes(&mut out, field::HEAD_PATH, path.as_bytes());
    bytes(&mut out, field::HEAD_AUTHORITY, authority.as_bytes());
    headers(&mut out, field::HEAD_HEADERS, pairs);
    if let Some(left) = left {
        // 0 stands for no deadline.
        number(&mut out, field::HEAD_TIMEOUT, u64::try_from(left.as_micros()).unwrap_or(u64::MAX).max(1));
    }
    if id != 0 {
        encode_key(field::HEAD_CALL, WireType::SixtyFourBit, &mut out);
        out.extend_from_slice(&id.to_le_bytes());
    }
    if let Some(caller) = caller.to_wire() {
        prost::encoding::message::encode(field::HEAD_CALLER, &caller, &mut out);
    }
    if request.protocol() != CallProtocol::Unspecified {
        number(&mut out, field::HEAD_PROTOCOL, request.protocol() as u64);
    }
    out
}

/// Encodes a complete response to a single-frame call.
pub(crate) fn whole_answer(head: &impl Head, data: &[Bytes], trailers: Option<&impl Head>) -> FrameParts {
    let mut inner = BytesMut::with_capacity(16 + headers_bytes(head) + trailers.map_or(0, headers_bytes));
    let Fields { status, headers: pairs, .. } = head.fields();
    number(&mut inner, field::WHOLE_STATUS, status.into());
    headers(&mut inner, field::WHOLE_HEADERS, pairs);
    if let Some(trailers) = trailers {
        headers(&mut inner, field::WHOLE_TRAILERS, trailers.fields().headers);
    }
    let data_bytes: usize = data.iter().map(Bytes::len).sum();
    if data_bytes > 0 {
        key(&mut inner, field::WHOLE_DATA, data_bytes);
    }
    let mut outer = BytesMut::with_capacity(8);
    key(&mut outer, field::ANSWER_WHOLE, inner.len() + data_bytes);
    let mut parts = FrameParts::with_capacity(2 + data.len());
    parts.push(outer.freeze());
    parts.push(inner.freeze());
    parts.extend(data.iter().cloned());
    parts
}

/// Encodes any other response to a single-frame call.
pub(crate) fn answer(answer: call_answer::Answer) -> FrameParts {
    vec![CallAnswer { answer: Some(answer) }.encode_to_vec().into()]
}

/// Encodes the frame with a response's headers. `end` means that there is no body.
pub(crate) fn response(head: &impl Head, end: bool) -> FrameParts {
    let mut inner = BytesMut::with_capacity(8 + headers_bytes(head));
    let Fields { status, headers: pairs, .. } = head.fields();
    number(&mut inner, field::RESPONSE_STATUS, status.into());
    headers(&mut inner, field::RESPONSE_HEADERS, pairs);
    number(&mut inner, field::RESPONSE_END, u64::from(end));
    wrapped(field::FRAME_RESPONSE, inner)
}

/// Encodes a frame of body data.
pub(crate) fn data(data: Bytes) -> FrameParts {
    let mut head = BytesMut::with_capacity(8);
    key(&mut head, field::FRAME_DATA, data.len());
    vec![head.freeze(), data]
}

/// Encodes the end of a body without trailers.
pub(crate) fn end() -> FrameParts {
    wrapped(field::FRAME_TRAILERS, BytesMut::new())
}

/// Encodes the end of a body with trailers.
pub(crate) fn trailers(trailers: &impl Head) -> FrameParts {
    let mut inner = BytesMut::with_capacity(headers_bytes(trailers));
    headers(&mut inner, field::TRAILERS, trailers.fields().headers);
    wrapped(field::FRAME_TRAILERS, inner)
}

/// Encodes any other frame.
pub(crate) fn frame(frame: call_frame::Frame) -> FrameParts {
    vec![CallFrame { frame: Some(frame) }.encode_to_vec().into()]
}

/// Encodes the first frame of a stream that carries the response to the single-frame call `id`.
pub(crate) fn continued(id: u64) -> FrameParts {
    vec![CallOpen { open: Some(call_open::Open::Continued(id)) }.encode_to_vec().into()]
}

/// Converts a failure to its wire form.
pub(crate) fn failure(failed: ProxyFailure) -> CallFailure {
    CallFailure { error: Some(failed.error), not_sent: failed.not_sent, homeless: failed.home_unavailable }
}

/// Converts a failure from its wire form. `unreachable` is derived from the home node's error, because only that node
/// knows whether the instance was reached.
pub(crate) fn failed(failure: CallFailure) -> CallError {
    let error = failure.error.unwrap_or_default();
    let unreachable = failure.not_sent && error.code() == weft_proto::v1::ErrorCode::Unreachable;
    CallError::Failed(ProxyFailure {
        error,
        not_sent: failure.not_sent,
        unreachable,
        home_unavailable: failure.homeless,
    })
}

/// Decodes a request's headers.
///
/// # Errors
/// A one-sentence reason if the peer sent invalid ones.
pub(crate) fn request_of<H: Head>(head: &mut CallHead) -> Result<H, String> {
    let path = std::mem::take(&mut head.path);
    let authority = std::mem::take(&mut head.authority);
    read(Fields { path, authority, headers: std::mem::take(&mut head.headers), ..Fields::default() })
}

/// Decodes a response's headers.
///
/// # Errors
/// A one-sentence reason if the peer sent invalid ones.
pub(crate) fn response_of<H: Head>(status: u32, headers: Vec<CallHeader>) -> Result<H, String> {
    read(Fields { status, headers, ..Fields::default() })
}

/// Decodes trailers.
///
/// # Errors
/// A one-sentence reason if the peer sent invalid ones.
pub(crate) fn trailers_of<H: Head>(headers: Vec<CallHeader>) -> Result<H, String> {
    read(Fields { headers, ..Fields::default() })
}

fn read<H: Head>(fields: Fields<String, Vec<CallHeader>>) -> Result<H, String> {
    match fields.headers.len() {
        count if count > HEADERS_MAX => Err(format!("{count} headers exceed the limit of {HEADERS_MAX}")),
        _ => H::read(fields),
    }
}

fn wrapped(number: u32, inner: BytesMut) -> FrameParts {
    let mut outer = BytesMut::with_capacity(8 + inner.len());
    key(&mut outer, number, inner.len());
    outer.extend_from_slice(&inner);
    vec![outer.freeze()]
}

fn key(out: &mut BytesMut, field: u32, length: usize) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn number(out: &mut BytesMut, field: u32, number: u64) {
    encode_key(field, WireType::Varint, out);
    encode_varint(number, out);
}

fn bytes(out: &mut BytesMut, field: u32, bytes: &[u8]) {
    key(out, field, bytes.len());
    out.extend_from_slice(bytes);
}

fn headers<'a>(out: &mut BytesMut, field: u32, headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
    for (name, value) in headers {
        key(out, field, header_bytes(name, value));
        bytes(out, field::NAME, name);
        bytes(out, field::VALUE, value);
    }
}

/// Bytes of a `CallHeader`: two fields, each with a key of one byte.
fn header_bytes(name: &[u8], value: &[u8]) -> usize {
    let part = |bytes: usize| 1 + encoded_len_varint(bytes as u64) + bytes;
    part(name.len()) + part(value.len())
}

/// Returns an upper bound for the encoded size of the headers.
fn headers_bytes(head: &impl Head) -> usize {
    head.fields().headers.map(|(name, value)| 4 + header_bytes(name, value)).sum()
}
