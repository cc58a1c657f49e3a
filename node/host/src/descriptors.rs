//! The process's file descriptor limit, and errors from exhausting it.
//!
//! Sockets and files share one small limit (`ulimit -n`). A caller that cannot open a file for this reason waits and
//! retries, because the disk is not broken.

use std::fmt;
use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit to request if there is no hard limit.
const UNLIMITED: u64 = 1 << 20;

/// The error of an open that failed because the process or the system has no descriptor left.
#[derive(Debug)]
struct OutOfDescriptors(String);

impl fmt::Display for OutOfDescriptors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for OutOfDescriptors {}

/// Creates an error for which [`is_out_of_descriptors`] is true. `message` describes the operation.
pub fn out_of_descriptors(message: String) -> io::Error {
    io::Error::other(OutOfDescriptors(message))
}

/// Whether an error reports that the process (EMFILE) or the system (ENFILE) has no descriptor left.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    let by_code = |code| [Errno::MFILE, Errno::NFILE].iter().any(|errno| errno.raw_os_error() == code);
    error.raw_os_error().is_some_and(by_code) || error.get_ref().is_some_and(|inner| inner.is::<OutOfDescriptors>())
}

/// Raises this process's soft descriptor limit to the hard limit, and returns the resulting limit.
pub fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(UNLIMITED.max(limit.current.unwrap_or(0)));
    let raised = Rlimit { current: Some(wanted), maximum: limit.maximum };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => wanted,
        // Some systems enforce a lower limit than the hard limit that they report.
        Err(_) => limit.current.unwrap_or(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_descriptor_exhaustion_from_other_errors() {
        assert!(is_out_of_descriptors(&Errno::MFILE.into()));
        assert!(is_out_of_descriptors(&Errno::NFILE.into()));
        assert!(is_out_of_descriptors(&out_of_descriptors("open x".into())));
        assert!(!is_out_of_descriptors(&Errno::IO.into()));
        assert!(!is_out_of_descriptors(&io::Error::other("open x")));
    }

    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let limit = raise_limit();
        let now = getrlimit(Resource::Nofile);
        assert_eq!(now.current, Some(limit));
        assert!(now.maximum.is_none_or(|hard| hard == limit));
    }
}
