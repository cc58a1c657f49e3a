//! Helpers for the tests of all modules.

/// Returns the instant at which a test's virtual time starts.
#[expect(clippy::disallowed_methods, reason = "the only way to create an `Instant`; tests do not depend on its value")]
pub(crate) fn origin() -> std::time::Instant {
    std::time::Instant::now()
}
