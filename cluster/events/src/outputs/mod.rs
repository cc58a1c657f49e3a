//! Outputs: events that are published if and only if an ack takes effect.
//!
//! 1. The client's node validates and authorizes the outputs, and chooses their partitions.
//! 2. The leader of the acked event's shard packs them ([`OutputPacker`]), and commits them in the same command as the ack.
//! 3. Applying the command numbers each batch for its destination partition, in [`crate::shard::OutputQueues`].
//! 4. The leader publishes the batches in order ([`OutputRelay`]), and commits their removal. A new leader publishes the remaining ones
//!    under the same numbers, so each is stored once.

mod packer;
mod relay;

use prost::Message;
use weft_cluster_base::errors::over;
use weft_proto::internal::v1::RoutedOutput;
use weft_proto::v1::{Error, ErrorCode, Output};

pub use packer::OutputPacker;
pub use relay::{OutputAttempt, OutputRelay};

/// Maximum number of outputs of one ack.
pub const ACK_OUTPUTS_MAX: usize = 1_000;

/// Maximum number of outputs of all acks in one frame or request.
pub const FRAME_OUTPUTS_MAX: usize = 4_096;

/// Maximum encoded size of the outputs in one frame or request, in bytes.
pub const ACK_OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Checks the number of an ack's outputs, and returns their encoded size.
///
/// # Errors
///
/// `TOO_LARGE`.
pub fn check_size(outputs: &[Output]) -> Result<usize, Error> {
    if outputs.len() > ACK_OUTPUTS_MAX {
        let message = format!("an ack has {} outputs; at most {ACK_OUTPUTS_MAX} are allowed", outputs.len());
        return Err(over(ErrorCode::TooLarge, "ack_outputs_max", ACK_OUTPUTS_MAX as u64, message));
    }
    check_bytes(outputs.iter().map(Message::encoded_len).sum())
}

/// Checks the encoded size of the outputs in one frame or request, and returns it.
///
/// # Errors
///
/// `TOO_LARGE`.
pub fn check_bytes(bytes: usize) -> Result<usize, Error> {
    if bytes > ACK_OUTPUT_BYTES_MAX {
        let message = format!("the outputs have {bytes} bytes; at most {ACK_OUTPUT_BYTES_MAX} are allowed");
        return Err(over(ErrorCode::TooLarge, "ack_output_bytes_max", ACK_OUTPUT_BYTES_MAX as u64, message));
    }
    Ok(bytes)
}

/// Returns an upper bound of the bytes that outputs take once they are packed: each may need a batch of its own.
pub fn packed_bytes_max(outputs: &[RoutedOutput]) -> usize {
    const OVERHEAD_BYTES: usize = weft_batch::HEADER_BYTES + weft_batch::ENVELOPE_BYTES + weft_batch::TIME_BYTES_MAX;
    outputs.iter().map(|output| output.encoded_len() + OVERHEAD_BYTES).sum()
}
