//! The request headers that only nodes can set: the caller's identity, and the slot and epoch of an owned key.
//!
//! The client's node removes the client's versions, and the home node removes them again before it writes its own.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use weft_cluster_base::caller::{ANONYMOUS, Caller};

const PRINCIPAL: &str = "weft-principal";
const SLOT: &str = "weft-slot";
const EPOCH: &str = "weft-epoch";
/// `%` and all bytes outside visible ASCII, which gRPC metadata cannot hold and HTTP parsers may trim.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The slot of an owned key, and the epoch at which the instance owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The slot that the call's key hashes to.
    pub slot: u32,
    /// The fencing token, which grows with each assignment of the slot.
    pub epoch: u64,
    /// Whether the key's next call starts when this one ends. It is not sent to the instance.
    pub serial: bool,
}

/// The facts about a call that the home node vouches for to the instance.
#[derive(Clone, Copy, Debug)]
pub struct TrustedHeaders<'a> {
    /// The caller, as authenticated by the node that it is connected to. An anonymous caller gets no header.
    pub caller: &'a Caller,
    /// Present if the service's keys are owned.
    pub fence: Option<Fence>,
}

impl<'a> TrustedHeaders<'a> {
    /// Returns the headers for a call to a service without key ownership.
    pub fn of(caller: &'a Caller) -> TrustedHeaders<'a> {
        TrustedHeaders { caller, fence: None }
    }

    /// Returns whether the call excludes the other calls of its key. The instance must not see its deadline, because a server
    /// may respond when that passes although its handler is still running.
    pub(crate) fn is_serial(self) -> bool {
        self.fence.is_some_and(|fence| fence.serial)
    }

    /// Calls `write` with the name and value of each header.
    pub(crate) fn for_each(self, mut write: impl FnMut(&'static str, String)) {
        if &*self.caller.principal != ANONYMOUS {
            write(PRINCIPAL, utf8_percent_encode(&self.caller.principal, ESCAPED).to_string());
        }
        if let Some(Fence { slot, epoch, .. }) = self.fence {
            write(SLOT, slot.to_string());
            write(EPOCH, epoch.to_string());
        }
    }
}

/// Returns whether a server could take a header for one that only nodes can set.
///
/// Only letters and digits are compared, because CGI, WSGI and PHP map `weft_principal` and `Weft.Principal` to the same variable
/// as `weft-principal`.
pub fn is_trusted_header(name: &[u8]) -> bool {
    let mut letters = name.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase);
    "weft".bytes().all(|expected| letters.next() == Some(expected))
        && [PRINCIPAL, SLOT, EPOCH].iter().any(|trusted| letters.clone().eq(trusted["weft-".len()..].bytes()))
}
