//! The sockets at the ends of a relay.

use std::any::Any;

use tokio::io::BufReader;
use weft_host::Io;

/// One TLS record with its header and tag.
const RECORD_BYTES: usize = (16 << 10) + 32;

/// Buffers the socket beneath TLS, because rustls reads only 4 KiB at a time.
pub(crate) fn for_tls(io: Box<dyn Io>) -> Box<dyn Io> {
    Box::new(BufReader::with_capacity(RECORD_BYTES, io))
}

/// The inverse of [`for_tls`].
pub(crate) fn beneath_tls(io: &dyn Io) -> Option<&dyn Io> {
    (io as &dyn Any).downcast_ref::<BufReader<Box<dyn Io>>>().map(|buffered| &**buffered.get_ref())
}

/// A plaintext socket. If its relay fails or the agent is killed, it is reset, so that truncated data does not look complete.
pub(crate) struct PlainSocket {
    pub(crate) io: Box<dyn Io>,
}

impl PlainSocket {
    pub(crate) fn new(io: Box<dyn Io>) -> PlainSocket {
        weft_host::set_reset_on_close(&*io, true);
        PlainSocket { io }
    }

    /// Closes the socket after its pending data.
    pub(crate) fn close(self) {
        weft_host::set_reset_on_close(&*self.io, false);
    }
}
