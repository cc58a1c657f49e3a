//! Tracks whether a thread may block. File operations must run as blocking work, so that a slow disk never stalls a
//! runtime worker, and with it pings, failure detection and other clients' calls.

use std::cell::Cell;

thread_local! {
    /// The nesting depth of blocking work on this thread.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Marks the thread as in blocking work until it is dropped, including by a panic.
struct BlockingGuard;

impl BlockingGuard {
    fn enter() -> BlockingGuard {
        DEPTH.set(DEPTH.get() + 1);
        BlockingGuard
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

/// Runs `work` as blocking work. Called by `Host::run_blocking`, and by tests that run no node.
pub fn may_block<T>(work: impl FnOnce() -> T) -> T {
    let _inside = BlockingGuard::enter();
    work()
}

/// Asserts that a disk call runs in blocking work. Only simulated disks check this, because a real node must not crash
/// for it.
///
/// # Panics
/// Panics, naming `call`, if this thread is not in blocking work.
pub fn assert_may_block(call: &str) {
    assert!(DEPTH.get() > 0, "{call} outside of blocking work: wrap it in `Host::run_blocking`");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_may_block_in_blocking_work_only() {
        let refused = || std::panic::catch_unwind(|| assert_may_block("read")).is_err();
        assert!(refused());
        may_block(|| {
            may_block(|| assert_may_block("read"));
            assert!(!refused());
        });
        assert!(std::panic::catch_unwind(|| may_block(|| panic!("work fails"))).is_err());
        assert!(refused());
    }
}
