//! The digest of a request. It is stored, so its inputs must not change between versions.

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use sha2::{Digest, Sha256};
use weft_proto::internal::v1::CallProtocol;
use weft_thrift_wire::{Limits, Protocol, Tree};

use crate::request::{BufferedCall, GRPC_PREFIX_BYTES};

/// The length of all digests.
pub(crate) const DIGEST_BYTES: usize = 16;
/// Deeper protobuf messages are compared byte by byte.
const DEPTH_MAX: usize = 16;
/// Thrift arguments with more values are compared byte by byte.
const THRIFT_VALUES_MAX: usize = 1 << 16;

/// Hashes a sequence of byte strings unambiguously.
#[derive(Default)]
pub(crate) struct FieldHasher(Sha256);

impl FieldHasher {
    pub(crate) fn add(&mut self, field: impl AsRef<[u8]>) {
        self.0.update((field.as_ref().len() as u64).to_le_bytes());
        self.0.update(field.as_ref());
    }

    pub(crate) fn add_header(&mut self, call: &BufferedCall, name: &str) {
        self.add((call.header_values(name).count() as u64).to_le_bytes());
        call.header_values(name).for_each(|value| self.add(value));
    }

    pub(crate) fn finish(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.finalize()[..DIGEST_BYTES])
    }
}

/// Returns a digest that is equal for a request and its retries, through whichever node. It also covers `headers`.
pub(crate) fn fingerprint(call: &BufferedCall, headers: &[&str]) -> Bytes {
    let mut hasher = FieldHasher::default();
    hasher.add(&call.options.method);
    hasher.add(&call.head.path);
    hasher.add(call.options.key.map(u64::to_le_bytes).as_ref().map_or(&[][..], |key| &key[..]));
    for name in headers {
        hasher.add_header(call, name);
    }

    // Many libraries encode a map in a different order each time.
    let body = &call.head.body;
    match call.head.protocol() {
        CallProtocol::Http => hasher.add(body),
        CallProtocol::Unspecified => hasher.add(sorted_grpc(body)),
        CallProtocol::Thrift => {
            // The first header names the encoding, which is also that of the stored response.
            let encoding = call.head.headers.first().map_or(&[][..], |header| &header.value[..]);
            hasher.add(encoding);
            hasher.add(sorted_thrift(encoding, body).as_deref().unwrap_or(body));
        }
    }
    hasher.finish()
}

fn sorted_grpc(body: &[u8]) -> Vec<u8> {
    let mut sorted = body.to_vec();
    if let Some(([0, length @ ..], message)) = sorted.split_first_chunk_mut::<GRPC_PREFIX_BYTES>()
        && u32::from_be_bytes(*length) as usize == message.len()
    {
        sort_protobuf(message, 0);
    }
    sorted
}

/// One field of an encoded message: its number, its position, and where its content begins if it has a length.
struct ProtobufField {
    number: u32,
    start: usize,
    content: Option<usize>,
    end: usize,
}

/// Sorts the entries of each map in a message. Without descriptors, a map is any run of one field whose elements have no fields
/// but 1 and 2. Bytes that are not a message stay unchanged.
fn sort_protobuf(message: &mut [u8], depth: usize) {
    let Some(fields) = protobuf_fields(message).filter(|_| depth < DEPTH_MAX) else { return };
    for field in &fields {
        if let Some(content) = field.content {
            sort_protobuf(&mut message[content..field.end], depth + 1);
        }
    }
    for run in fields.chunk_by(|first, second| first.number == second.number).filter(|run| run.len() > 1) {
        let is_entry = |field: &ProtobufField| {
            let inner = field.content.and_then(|content| protobuf_fields(&message[content..field.end]));
            inner.is_some_and(|inner| {
                matches!(&inner.iter().map(|it| it.number).collect::<Vec<_>>()[..], [] | [1] | [2] | [1, 2])
            })
        };
        if run.iter().all(is_entry) {
            let mut entries: Vec<&[u8]> = run.iter().map(|field| &message[field.start..field.end]).collect();
            entries.sort_unstable();
            let sorted = entries.concat();
            message[run[0].start..][..sorted.len()].copy_from_slice(&sorted);
        }
    }
}

fn protobuf_fields(message: &[u8]) -> Option<Vec<ProtobufField>> {
    let mut fields = Vec::new();
    let mut rest = message;
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (number, kind) = decode_key(&mut rest).ok()?;
        let bytes = match kind {
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let content = (kind == WireType::LengthDelimited).then_some(message.len() - rest.len());
        rest = rest.get(bytes..)?;
        fields.push(ProtobufField { number, start, content, end: message.len() - rest.len() });
    }
    Some(fields)
}

fn sorted_thrift(encoding: &[u8], body: &[u8]) -> Option<Vec<u8>> {
    let protocol = Protocol::of_name(std::str::from_utf8(encoding).ok()?)?;
    let mut tree =
        Tree::read_all(protocol, body, Limits { values_max: THRIFT_VALUES_MAX, ..Limits::default() }).ok()?;
    sort_thrift(&mut tree);
    Some(tree.write(protocol))
}

fn sort_thrift(tree: &mut Tree) {
    let encoded = |value: &Tree| Tree::Struct(vec![(1, value.clone())]).write(Protocol::Binary);
    match tree {
        Tree::Struct(fields) => fields.iter_mut().for_each(|(_, value)| sort_thrift(value)),
        Tree::List(_, items) => items.iter_mut().for_each(sort_thrift),
        Tree::Set(_, items) => {
            items.iter_mut().for_each(sort_thrift);
            items.sort_by_cached_key(encoded);
        }
        Tree::Map(_, _, entries) => {
            entries.iter_mut().for_each(|(_, value)| sort_thrift(value));
            entries.sort_by_cached_key(|(key, _)| encoded(key));
        }
        _ => {}
    }
}

#[cfg(test)]
pub(crate) mod tests;
