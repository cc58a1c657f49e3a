//! Reuses the buffers of large segment reads. Zeroing a new one takes a tenth of the CPU time of a Kafka fetch.

use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;
use parking_lot::Mutex;

/// Readers with a backlog request 1 MiB, to which the distance from an index entry is added.
const POOLED_BYTES: RangeInclusive<usize> = (1 << 20)..=(9 << 17);
const IDLE_BUFFERS_MAX: usize = 6;

static IDLE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

struct PooledBuffer(Vec<u8>);

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut idle = IDLE.lock();
        if idle.len() < IDLE_BUFFERS_MAX {
            idle.push(std::mem::take(&mut self.0));
        }
    }
}

/// Returns exactly `bytes` bytes. `read` gets the unfilled part and its position, and returns how much it has filled.
///
/// # Errors
/// That of `read`, or `UnexpectedEof` if it fills nothing.
pub(super) fn fill(bytes: usize, mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>) -> io::Result<Bytes> {
    let is_pooled = POOLED_BYTES.contains(&bytes);
    let reused = if is_pooled { IDLE.lock().pop() } else { None };
    let mut buffer = reused.unwrap_or_else(|| vec![0; if is_pooled { *POOLED_BYTES.end() } else { bytes }]);
    let mut filled = 0;
    while filled < bytes {
        match read(&mut buffer[filled..bytes], filled as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => filled += count,
        }
    }
    Ok(if is_pooled { Bytes::from_owner(PooledBuffer(buffer)).slice(..bytes) } else { buffer.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_never_returns_the_bytes_of_another() {
        let read = |bytes, value, file_bytes: usize| {
            fill(bytes, |rest, at| {
                let count = rest.len().min(file_bytes - at as usize).min(300_000);
                rest[..count].fill(value);
                Ok(count)
            })
        };
        let (short, long) = POOLED_BYTES.into_inner();
        let held = read(long, 1, long).unwrap().slice(5..9);
        drop(read(long, 2, long));
        assert!(read(short, 3, long).unwrap() == vec![3; short]);
        assert_eq!(read(long, 4, short).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(held, vec![1; 4]);
    }
}
