//! The sockets at the ends of a relay.

use tokio::io::BufReader;
use weft_host::Io;

/// One TLS record with its header and tag.
const RECORD_BYTES: usize = (16 << 10) + 32;

/// Buffers the socket beneath TLS, because rustls reads only 4 KiB at a time.
pub(crate) fn for_tls(io: Box<dyn Io>) -> Box<dyn Io> {
    Box::new(BufReader::with_capacity(RECORD_BYTES, io))
}

/// A plaintext socket. If its relay fails or is cancelled, it is reset, so that truncated data does not look complete.
pub(crate) struct PlainSocket {
    pub(crate) io: Box<dyn Io>,
    pub(crate) resets_on_drop: bool,
}

impl PlainSocket {
    pub(crate) fn new(io: Box<dyn Io>) -> PlainSocket {
        PlainSocket { io, resets_on_drop: true }
    }

    /// Closes the socket after its pending data.
    pub(crate) fn close(mut self) {
        self.resets_on_drop = false;
    }
}

impl Drop for PlainSocket {
    fn drop(&mut self) {
        if self.resets_on_drop {
            weft_host::reset(std::mem::replace(&mut self.io, Box::new(tokio::io::empty())));
        }
    }
}
