//! Proxies Thrift calls, translating messages between the protocols of the client and the instance.
//!
//! A pooled connection carries one call at a time, because a failure would leave the outcomes of all its calls unknown. A session is one
//! client's own connection, which carries whatever that client sends.

mod connection;
mod exchange;
mod format;
mod head;
mod idle;
mod oneway;
mod pool;
mod session;
mod session_setup;
mod trusted;

use weft_cluster_routing::route;

pub use head::{ThriftClientInfo, ThriftRequest, ThriftResponse};
pub use pool::ThriftPool;
pub use session::{SessionCall, ThriftSession};

use crate::CallProxy;

impl CallProxy<ThriftPool> {
    /// Returns whether a service's settings declare a method as oneway.
    pub fn is_oneway(&self, namespace: &str, service: &str, method: &str) -> bool {
        route::service(&self.router.view.borrow(), namespace, service).is_ok_and(|service| service.is_oneway(method))
    }

    /// Returns a random value for [`ThriftClientInfo::connection`].
    pub fn new_connection_id(&self) -> u64 {
        self.router.random()
    }
}
