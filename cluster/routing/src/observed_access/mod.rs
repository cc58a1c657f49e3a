//! Records which permissions clients use, and derives least-privilege roles from that.
//!
//! Each node that enforces access has an [`AccessLedger`] of the requests that it has permitted. The node that serves
//! `weft role suggest` merges the ledgers of all nodes, and passes them to [`suggest_roles`].

mod ledger;
mod needs;
mod suggest;
#[cfg(test)]
mod tests;

pub(crate) use ledger::merge;
pub use ledger::{AccessLedger, LedgerChanges};
pub use suggest::suggest_roles;

/// The method pattern that selects every call.
const ALL_METHODS: &str = "*";
