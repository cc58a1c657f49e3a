//! Frames: a four-byte size, a header and a message.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::field::Field;
use crate::{ApiKey, DecodeError, ErrorCode, Message, Reader, Request, Writer};

/// The header of a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestHeader {
    /// The number that the client sent, which may not be a known [`ApiKey`].
    pub api_key: i16,
    pub api_version: i16,
    pub correlation_id: i32,
    pub client_id: Option<String>,
}

impl RequestHeader {
    /// Reads the header at the start of a frame. The body follows in `reader` only if [`Self::supported_api`] returns an API.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        // The client ID keeps its two-byte length in flexible versions, so that any broker can read any header.
        reader.flexible = false;
        let header = Self {
            api_key: Field::read(reader, 0)?,
            api_version: Field::read(reader, 0)?,
            correlation_id: Field::read(reader, 0)?,
            client_id: Field::read(reader, 0)?,
        };
        reader.flexible = header.is_flexible();
        reader.skip_tagged_fields()?;
        Ok(header)
    }

    pub fn encode(&self, writer: &mut Writer) {
        writer.flexible = false;
        self.api_key.write(writer, 0);
        self.api_version.write(writer, 0);
        self.correlation_id.write(writer, 0);
        self.client_id.write(writer, 0);
        writer.flexible = self.is_flexible();
        writer.empty_tagged_fields();
    }

    /// Returns the request's API, if both the API and the requested version are supported.
    pub fn supported_api(&self) -> Option<ApiKey> {
        ApiKey::from_code(self.api_key).filter(|api| api.versions().contains(&self.api_version))
    }

    fn is_flexible(&self) -> bool {
        self.supported_api().is_some_and(|api| api.is_flexible(self.api_version))
    }
}

/// An encoded request or response with its size prefix. It shares the message's record bytes, so it may have several chunks.
#[derive(Clone, Debug)]
pub struct Frame {
    /// No chunk is empty.
    chunks: VecDeque<Bytes>,
    remaining: usize,
    first_error: Option<ErrorCode>,
}

impl Frame {
    pub(crate) fn new(chunks: VecDeque<Bytes>, first_error: Option<ErrorCode>) -> Self {
        Self { remaining: chunks.iter().map(Bytes::len).sum(), chunks, first_error }
    }

    /// Returns the first error code in the message, at any depth, that is not `NONE`.
    pub fn first_error(&self) -> Option<ErrorCode> {
        self.first_error
    }

    /// Returns the frame as one buffer.
    pub fn into_bytes(mut self) -> Bytes {
        self.copy_to_bytes(self.remaining)
    }
}

impl Buf for Frame {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| &chunk[..])
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = IoSlice::new(chunk);
        }
        slices.len().min(self.chunks.len())
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.remaining, "cannot advance past the end of a frame");
        self.remaining -= count;
        while let Some(chunk) = self.chunks.front_mut() {
            if count < chunk.len() {
                return chunk.advance(count);
            }
            count -= chunk.len();
            self.chunks.pop_front();
        }
    }
}

/// Encodes the response to the request that had this correlation ID and version.
pub fn encode_response<M: Message>(correlation_id: i32, version: i16, response: &M) -> Frame {
    let mut writer = Writer::new();
    correlation_id.write(&mut writer, version);
    writer.flexible = has_flexible_response_header(M::API, version);
    writer.empty_tagged_fields();
    response.encode(&mut writer, version);
    writer.into_frame()
}

/// Encodes a request, as a client does.
pub fn encode_request<R: Request>(correlation_id: i32, client_id: &str, version: i16, request: &R) -> Frame {
    let client_id = Some(client_id.to_owned());
    let mut writer = Writer::new();
    RequestHeader { api_key: R::KEY.code(), api_version: version, correlation_id, client_id }.encode(&mut writer);
    request.encode(&mut writer, version);
    writer.into_frame()
}

/// Decodes a frame without its size prefix into the correlation ID and the response, as a client does.
pub fn decode_response<M: Message>(frame: Bytes, version: i16) -> Result<(i32, M), DecodeError> {
    let mut reader = Reader::of_response(frame);
    let correlation_id = i32::read(&mut reader, version)?;
    reader.flexible = has_flexible_response_header(M::API, version);
    reader.skip_tagged_fields()?;
    Ok((correlation_id, M::decode(&mut reader, version)?))
}

/// A client reads the header of an ApiVersions response before it knows the broker's versions, so that header never changes.
fn has_flexible_response_header(api: ApiKey, version: i16) -> bool {
    api != ApiKey::ApiVersions && api.is_flexible(version)
}
