//! Decompresses the gzip messages of a publish stream, so that the limits apply to what the decoder gets.
//!
//! tonic can decompress too, but it would neither count a message's entries nor charge its memory to the budget.

use std::io::Write;

use bytes::{Buf, Bytes};
use flate2::write::GzDecoder;
use http::HeaderMap;
use tonic::Status;
use weft_api::{error, over, status};
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_proto::v1::ErrorCode;

use super::message_limits::{HEAD_BYTES, SMALL_BYTES, out_of_memory};

const ENCODING: &str = "grpc-encoding";
/// The compressed bytes that are decoded between two checks of the limits. They expand to at most 1 MiB.
const STEP_BYTES: usize = 1 << 10;

/// Converts a request body with compressed messages into one without.
pub(super) struct GzipMessages {
    budget: MemoryBudget,
    bytes_max: u64,
    /// Received and not yet examined.
    input: Bytes,
    /// The part of the next message's head that has arrived.
    head: Vec<u8>,
    /// The bytes of the current message that have not been examined.
    left: usize,
    /// Present during a compressed message: its output, which starts with space for the head, and the memory for that.
    decoder: Option<(Box<GzDecoder<Vec<u8>>>, MemoryGrant)>,
}

/// Removes the header that announces gzip, and returns whether there was one.
pub(super) fn take_encoding(headers: &mut HeaderMap) -> bool {
    headers.get(ENCODING).is_some_and(|encoding| encoding == "gzip") && headers.remove(ENCODING).is_some()
}

impl GzipMessages {
    pub(super) fn new(bytes_max: u64, budget: &MemoryBudget) -> GzipMessages {
        GzipMessages {
            budget: budget.clone(),
            bytes_max,
            input: Bytes::new(),
            head: Vec::new(),
            left: 0,
            decoder: None,
        }
    }

    /// Adds received bytes. Call it only after `next_chunk` has returned `None`.
    pub(super) fn push(&mut self, data: Bytes) {
        assert!(self.input.is_empty(), "earlier input has been consumed");
        self.input = data;
    }

    /// Whether all received bytes have been passed on.
    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty() && self.head.is_empty() && self.decoder.is_none()
    }

    /// Returns the next uncompressed bytes, or `None` if more input is needed.
    ///
    /// # Errors
    /// `TOO_LARGE` if a message exceeds the limit before or after decompression, `OVERLOADED` without free memory, and
    /// `INVALID_ARGUMENT` if it is not gzip.
    pub(super) fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if self.left == 0
                && let Some((decoder, _grant)) = self.decoder.take()
            {
                let mut message = decoder.finish().map_err(corrupt)?;
                let length = u32::try_from(message.len() - HEAD_BYTES).map_err(|_| too_large(self.bytes_max))?;
                message[1..HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
                return Ok(Some(message.into()));
            }
            if self.input.is_empty() {
                return Ok(None);
            }
            if self.left == 0 {
                if let Some(head) = self.read_head()? {
                    return Ok(Some(head));
                }
                continue;
            }
            let step = if self.decoder.is_some() { self.left.min(STEP_BYTES) } else { self.left };
            let data = self.input.split_to(step.min(self.input.len()));
            self.left -= data.len();
            let Some((decoder, grant)) = &mut self.decoder else { return Ok(Some(data)) };
            decoder.write_all(&data).map_err(corrupt)?;
            let bytes = (decoder.get_ref().len() - HEAD_BYTES) as u64;
            if bytes > self.bytes_max {
                return Err(too_large(self.bytes_max));
            }
            if bytes > SMALL_BYTES as u64 && !grant.grow(bytes - grant.bytes()) {
                return Err(out_of_memory(&self.budget));
            }
        }
    }

    /// Reads one byte of a head. Returns the complete head of a message that is not compressed.
    fn read_head(&mut self) -> Result<Option<Bytes>, Status> {
        self.head.push(self.input.get_u8());
        let Ok([compressed, length @ ..]) = <[u8; HEAD_BYTES]>::try_from(&self.head[..]) else { return Ok(None) };
        let head = std::mem::take(&mut self.head);
        self.left = u32::from_be_bytes(length) as usize;
        if compressed != 1 {
            return Ok(Some(head.into()));
        }
        if self.left as u64 > self.bytes_max {
            return Err(too_large(self.bytes_max));
        }
        self.decoder = Some((Box::new(GzDecoder::new(vec![0; HEAD_BYTES])), self.budget.grant()));
        Ok(None)
    }
}

fn too_large(bytes_max: u64) -> Status {
    const LIMIT: &str = "api.message_bytes_max";
    let message = format!("the compressed message holds more than the {bytes_max} bytes that are allowed ({LIMIT})");
    status(over(ErrorCode::TooLarge, LIMIT, bytes_max, message))
}

/// The error for a compressed message that is damaged or cut short.
pub(super) fn corrupt(cause: impl std::fmt::Display) -> Status {
    status(error(ErrorCode::InvalidArgument, format!("the request message is not valid gzip: {cause}")))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use prometheus_client::metrics::gauge::Gauge;

    use super::*;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag], &u32::try_from(message.len()).expect("a small one").to_be_bytes()[..], message].concat()
    }

    fn gzip(message: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(message).expect("it writes to memory");
        encoder.finish().expect("it writes to memory")
    }

    fn read(body: &[u8], chunk_bytes: usize, bytes_max: u64, budget_bytes: u64) -> Result<Vec<u8>, ErrorCode> {
        let budget = MemoryBudget::new(budget_bytes, Gauge::default());
        let mut messages = GzipMessages::new(bytes_max, &budget);
        let mut plain = Vec::new();
        for chunk in body.chunks(chunk_bytes) {
            messages.push(Bytes::copy_from_slice(chunk));
            while let Some(data) = messages.next_chunk().map_err(|status| weft_api::from_status(&status).code())? {
                plain.extend_from_slice(&data);
            }
        }
        Ok(plain)
    }

    #[test]
    fn decompresses_messages_and_passes_the_others() {
        let text = b"one espresso ".repeat(100);
        let body = [framed(1, &gzip(&text)), framed(0, b"tea"), framed(0, b""), framed(1, &gzip(b""))].concat();
        let plain = [framed(0, &text), framed(0, b"tea"), framed(0, b""), framed(0, b"")].concat();
        for chunk_bytes in [1, 3, 7, body.len()] {
            assert_eq!(read(&body, chunk_bytes, 1 << 20, 1 << 20), Ok(plain.clone()));
        }
    }

    #[test]
    fn limits_apply_to_the_decompressed_size() {
        let body = framed(1, &gzip(&vec![0; 400 << 10]));
        assert!(read(&body, body.len(), 400 << 10, 1 << 20).is_ok());
        assert_eq!(read(&body, body.len(), 200 << 10, 1 << 20), Err(ErrorCode::TooLarge));
        assert_eq!(read(&body, body.len(), 1 << 20, 200 << 10), Err(ErrorCode::Overloaded));
    }

    #[test]
    fn rejects_damaged_messages() {
        let good = gzip(b"one espresso");
        let extended = [&good[..], b"more"].concat();
        for damaged in [&b"this is not gzip"[..], &good[..good.len() - 1], &extended, b""] {
            assert_eq!(read(&framed(1, damaged), 5, 1 << 20, 1 << 20), Err(ErrorCode::InvalidArgument), "{damaged:?}");
        }
    }

    #[test]
    fn fuzz_compressed_messages() {
        let seeds = [[framed(1, &gzip(&b"one espresso ".repeat(9))), framed(0, b"tea")].concat()];
        weft_fuzz::run(&seeds, |input| {
            if let (Ok(whole), Ok(pieces)) =
                (read(input, usize::MAX, 1 << 16, 1 << 20), read(input, 7, 1 << 16, 1 << 20))
            {
                assert_eq!(whole, pieces, "chunking must not matter");
            }
        });
    }
}
