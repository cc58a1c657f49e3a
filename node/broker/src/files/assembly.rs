//! Reassembles a file from its chunks. Chunks can be duplicated or out of order in the log, because their publisher retried them.

use bytes::Bytes;

/// Takes the chunks of a file in the order of the log, and passes on each byte once.
#[derive(Clone, Debug)]
pub(super) struct Assembly {
    /// Bytes of the file so far.
    bytes: u64,
}

impl Assembly {
    /// Begins at this byte of the file.
    pub(super) fn new(bytes: u64) -> Assembly {
        Assembly { bytes }
    }

    /// What a chunk adds, which begins at this byte of the file. `None`: it repeats what was there, or is behind a gap, and then
    /// comes again.
    pub(super) fn take(&mut self, at: u64, data: &Bytes) -> Option<Bytes> {
        let known = usize::try_from(self.bytes.checked_sub(at)?).ok().filter(|known| *known < data.len())?;
        let new = data.slice(known..);
        self.bytes += new.len() as u64;
        Some(new)
    }

    /// Bytes of the file so far.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_add_nothing_and_gaps_are_waited_for() {
        let mut assembly = Assembly::new(0);
        let mut take = |at, data: &'static str| assembly.take(at, &Bytes::from_static(data.as_bytes()));
        assert_eq!(take(0, "abc").as_deref(), Some(&b"abc"[..]));
        assert_eq!(take(6, "ghi"), None, "what is before it comes later");
        assert_eq!(take(0, "abc"), None);
        assert_eq!(take(2, "cdef").as_deref(), Some(&b"def"[..]), "another cut of the same file");
        assert_eq!(take(6, "").as_deref(), None);
        assert_eq!(take(6, "ghi").as_deref(), Some(&b"ghi"[..]));
        assert_eq!(assembly.bytes(), 9);
    }
}
