//! Raw HTTP/2 frames, for behaviour that no client library produces.

use super::sniff;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const END_STREAM: u8 = 1;
pub(super) const ENHANCE_YOUR_CALM: u32 = 11;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a client's preface and its SETTINGS frame.
pub(super) fn hello(settings: &[u8]) -> Vec<u8> {
    [sniff::PREFACE.to_vec(), frame(SETTINGS, 0, 0, settings)].concat()
}

/// Encodes the HEADERS frame of a gRPC POST to `path`, without compression (RFC 7541 §6.2.2). All names are from the
/// static table.
pub(super) fn head(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let kind = [vec![0x0f, 0x10], text("application/grpc")].concat();
    let block = [vec![0x83, 0x86, 0x04], text(path), vec![0x01], text("node"), kind].concat();
    frame(HEADERS, END_HEADERS | flags, stream, &block)
}
