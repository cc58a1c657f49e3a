//! Fixtures for the tests of the state machines.

/// Returns the instant at which a test's time starts. The test advances it by adding durations.
#[expect(clippy::disallowed_methods, reason = "the only way to create an `Instant`; no result depends on its value")]
pub fn origin() -> std::time::Instant {
    std::time::Instant::now()
}
