//! The keys of a table's entries. Their parts contain no spaces, so the entries that share their first parts are adjacent.

use std::net::SocketAddr;

use data_encoding::BASE64_NOPAD;
use weft_proto::internal::v1::AgentInstance;

/// The agent's own `SignedIdentity`.
pub(crate) const IDENTITY: &str = "identity";
/// The `TableSigners`.
pub(crate) const SIGNERS: &str = "signers";

/// An `AgentInstance` without an address, which names the alias's service.
pub(crate) fn alias(alias: &str) -> String {
    format!("alias {alias}")
}

/// The start of the keys of all claims of an address.
pub(crate) fn claims(address: SocketAddr) -> String {
    format!("claim {address} ")
}

/// The `AgentInstance` that claims an address. Callers try the lowest `rank` first, which is a single digit.
pub(crate) fn claim(address: SocketAddr, rank: u8, by: &AgentInstance) -> String {
    format!("{}{rank} {} {} {}", claims(address), by.namespace, by.service, by.address)
}

/// A `TableService`.
pub(crate) fn service(of: &AgentInstance) -> String {
    format!("service {} {}", of.namespace, of.service)
}

/// A `TableEndpoint`. Without an address, it is the start of the keys of all the service's endpoints.
pub(crate) fn endpoint(of: &AgentInstance) -> String {
    format!("endpoint {} {} {}", of.namespace, of.service, of.address)
}

/// The `PortRule` of one of the agent's own instances.
pub(crate) fn rule(of: &AgentInstance) -> String {
    format!("rule {} {} {}", of.namespace, of.service, of.address)
}

/// The bytes of a pod's class.
pub(crate) fn pod(hash: &[u8]) -> String {
    format!("pod {}", BASE64_NOPAD.encode(hash))
}
