//! Creates, verifies and prunes backups.

pub(crate) mod create;
pub(crate) mod partition;
pub(crate) mod pending;
pub(crate) mod prune;
#[cfg(test)]
mod tests;
pub(crate) mod verify;
