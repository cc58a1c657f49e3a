//! The table by which agents connect to each other without a node (ADR 055).
//!
//! A node derives a [`Directory`] from its view, and each agent's [`Sections`] from that. The agent keeps them as a [`Table`]. The
//! caller's table gives a [`Route`], and the server's table decides with [`Table::admit`]. A node decides whatever they do not.

mod admission;
mod directory;
mod evidence;
mod keys;
mod route;
mod sections;
mod table;
#[cfg(test)]
mod tests;

pub use admission::{Refusal, Visitor};
pub use directory::{Directory, NetworkCheck, PodClass, Subscriber, has_service_address, is_server, pod_hash};
pub use evidence::Evidence;
pub use route::{Choice, Load, NodeLink, Route, Target};
pub use sections::Sections;
pub use table::{RulesVersion, Table, TableFeed, is_behind, version_of};
pub use weft_cluster_registry::registry::ADDRESSES_KEY;
