//! Compression, and bounded decompression. Every decoder writes directly into one output buffer, which is also its window, so no size that the
//! input claims causes an allocation above the limit.

use std::fmt;
use std::io::{self, Read, Write};

use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{self, DCtx};

use super::{RecordsError, lz4};

/// The start of the stream format of snappy-java. Two 32-bit version numbers follow it.
const SNAPPY_JAVA_MAGIC: &[u8] = b"\x82SNAPPY\0";
const SNAPPY_JAVA_VERSIONS_BYTES: usize = 8;
/// The block size of snappy-java.
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;
/// Below the default of 6, because a consumer waits for the result.
const GZIP_LEVEL: u32 = 3;
const ZSTD_LEVEL: i32 = 3;

/// A compression codec of record batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

/// The reason that decompression stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecompressError {
    Malformed,
    TooLarge,
}

impl Codec {
    /// Returns `None` for ID 0, which means no compression.
    pub fn from_id(id: u8) -> Result<Option<Codec>, RecordsError> {
        match id {
            0 => Ok(None),
            1 => Ok(Some(Codec::Gzip)),
            2 => Ok(Some(Codec::Snappy)),
            3 => Ok(Some(Codec::Lz4)),
            4 => Ok(Some(Codec::Zstd)),
            _ => Err(RecordsError::UnknownCodec(id)),
        }
    }

    /// Appends `input` in the framing that the Java producer writes, which every consumer reads.
    pub(super) fn compress(self, input: &[u8], output: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Codec::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(output, flate2::Compression::new(GZIP_LEVEL));
                encoder.write_all(input)?;
                encoder.finish()?;
            }
            Codec::Snappy => {
                output.extend_from_slice(SNAPPY_JAVA_MAGIC);
                output.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 1]);
                let mut encoder = snap::raw::Encoder::new();
                for chunk in input.chunks(SNAPPY_BLOCK_BYTES) {
                    let block = encoder.compress_vec(chunk)?;
                    output.extend_from_slice(&(block.len() as u32).to_be_bytes());
                    output.extend_from_slice(&block);
                }
            }
            Codec::Lz4 => {
                // The blocks are independent by default. Java rejects linked ones.
                let mut encoder =
                    FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), output);
                encoder.write_all(input)?;
                encoder.finish()?;
            }
            // Unlike a stream, this frame states its size. Several clients guess too low otherwise.
            Codec::Zstd => output.extend_from_slice(&zstd::bulk::compress(input, ZSTD_LEVEL)?),
        }
        Ok(())
    }

    pub(super) fn decompress(self, input: &[u8], bytes_max: usize) -> Result<Vec<u8>, RecordsError> {
        // The extra byte reveals a gzip stream that continues beyond the limit.
        let mut output = Vec::with_capacity(bytes_max + 1);
        let result = match self {
            Codec::Gzip => gzip(input, &mut output, bytes_max),
            Codec::Snappy => snappy(input, &mut output, bytes_max),
            Codec::Lz4 => lz4::decompress(input, &mut output, bytes_max),
            Codec::Zstd => zstandard(input, &mut output),
        };
        match result {
            Ok(()) if output.len() <= bytes_max => Ok(output),
            Ok(()) | Err(DecompressError::TooLarge) => Err(RecordsError::TooLarge(bytes_max)),
            Err(DecompressError::Malformed) => Err(RecordsError::Compression(self)),
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Codec::Gzip => "gzip",
            Codec::Snappy => "snappy",
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        })
    }
}

fn gzip(input: &[u8], output: &mut Vec<u8>, bytes_max: usize) -> Result<(), DecompressError> {
    let mut decoder = flate2::bufread::MultiGzDecoder::new(input).take(bytes_max as u64 + 1);
    decoder.read_to_end(output).map(drop).map_err(|_| DecompressError::Malformed)
}

/// Reads a raw block, as librdkafka writes it, or the stream of blocks that Java writes.
fn snappy(input: &[u8], output: &mut Vec<u8>, bytes_max: usize) -> Result<(), DecompressError> {
    let Some(stream) = input.strip_prefix(SNAPPY_JAVA_MAGIC) else { return snappy_block(input, output, bytes_max) };
    let mut blocks = stream.get(SNAPPY_JAVA_VERSIONS_BYTES..).ok_or(DecompressError::Malformed)?;
    while !blocks.is_empty() {
        let (length, rest) = blocks.split_first_chunk().ok_or(DecompressError::Malformed)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (block, rest) = rest.split_at_checked(length).ok_or(DecompressError::Malformed)?;
        snappy_block(block, output, bytes_max)?;
        blocks = rest;
    }
    Ok(())
}

fn snappy_block(block: &[u8], output: &mut Vec<u8>, bytes_max: usize) -> Result<(), DecompressError> {
    let start = output.len();
    let length = snap::raw::decompress_len(block).map_err(|_| DecompressError::Malformed)?;
    if length > bytes_max - start {
        return Err(DecompressError::TooLarge);
    }
    output.resize(start + length, 0);
    let result = snap::raw::Decoder::new().decompress(block, &mut output[start..]);
    result.map(drop).map_err(|_| DecompressError::Malformed)
}

/// Decompresses in a single pass into the capacity of `output`. A streaming decoder would allocate the window that the frame
/// asks for, up to 128 MiB.
fn zstandard(input: &[u8], output: &mut Vec<u8>) -> Result<(), DecompressError> {
    DCtx::create().decompress(output, input).map(drop).map_err(|code| {
        if zstd_safe::is_error_kind(code, ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall) {
            DecompressError::TooLarge
        } else {
            DecompressError::Malformed
        }
    })
}
