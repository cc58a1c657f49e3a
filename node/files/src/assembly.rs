//! Reassembles a file from its chunks. Chunks can be duplicated or out of order in the log, because their publisher retried them.

use bytes::Bytes;

/// Consumes a file's chunks in log order and yields each byte once.
#[derive(Clone, Debug)]
pub(super) struct Assembly {
    /// The file position of the next expected byte.
    bytes: u64,
}

impl Assembly {
    /// Starts at file position `bytes`.
    pub(super) fn new(bytes: u64) -> Assembly {
        Assembly { bytes }
    }

    /// Returns the new bytes of a chunk that starts at file position `at`. Returns `None` if the chunk is a duplicate,
    /// or if it follows a gap, in which case it appears again later in the log.
    pub(super) fn take(&mut self, at: u64, data: &Bytes) -> Option<Bytes> {
        let known = usize::try_from(self.bytes.checked_sub(at)?).ok().filter(|known| *known < data.len())?;
        let new = data.slice(known..);
        self.bytes += new.len() as u64;
        Some(new)
    }

    /// Returns the file position of the next expected byte.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_duplicate_chunks_and_chunks_after_gap() {
        let mut assembly = Assembly::new(0);
        let mut take = |at, data: &'static str| assembly.take(at, &Bytes::from_static(data.as_bytes()));
        assert_eq!(take(0, "abc").as_deref(), Some(&b"abc"[..]));
        assert_eq!(take(6, "ghi"), None, "the chunk follows a gap");
        assert_eq!(take(0, "abc"), None);
        assert_eq!(take(2, "cdef").as_deref(), Some(&b"def"[..]), "the chunk overlaps the previous one");
        assert_eq!(take(6, "").as_deref(), None);
        assert_eq!(take(6, "ghi").as_deref(), Some(&b"ghi"[..]));
        assert_eq!(assembly.bytes(), 9);
    }
}
