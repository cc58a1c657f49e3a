//! A pool of connections to a cluster's brokers.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use parking_lot::Mutex;
use weft_kafka_wire::{ApiKey, Request};

use crate::connection::{BrokerConnection, KafkaAccess};
use crate::error::SourceError;

pub(crate) struct BrokerPool {
    access: KafkaAccess,
    /// By address. A broker has at most as many as it has had concurrent requests.
    idle: Mutex<BTreeMap<String, Vec<BrokerConnection>>>,
}

impl BrokerPool {
    pub(crate) fn new(access: KafkaAccess) -> BrokerPool {
        BrokerPool { access, idle: Mutex::default() }
    }

    pub(crate) fn bootstrap(&self) -> &[String] {
        &self.access.bootstrap
    }

    /// Sends a request once, in the highest of the `usable` versions that the broker supports.
    pub(crate) async fn call<R: Request>(
        &self,
        address: &str,
        usable: RangeInclusive<i16>,
        request: &R,
    ) -> Result<R::Response, SourceError> {
        let mut connection = self.take(address).await?;
        let response = connection.call(usable, request).await;
        match response {
            Ok(_) => self.release(address, connection),
            // If the broker has restarted, its other connections are closed too.
            Err(_) => drop(self.idle.lock().remove(address)),
        }
        response
    }

    pub(crate) async fn supports(&self, address: &str, api: ApiKey, version: i16) -> Result<bool, SourceError> {
        let connection = self.take(address).await?;
        let is_supported = connection.version(api, version..=version).is_ok();
        self.release(address, connection);
        Ok(is_supported)
    }

    async fn take(&self, address: &str) -> Result<BrokerConnection, SourceError> {
        match self.take_idle(address) {
            Some(connection) => Ok(connection),
            None => Box::pin(self.open(address)).await,
        }
    }

    async fn open(&self, address: &str) -> Result<BrokerConnection, SourceError> {
        let mut connection = BrokerConnection::open(&self.access, address).await?;
        if let Some(login) = &self.access.login
            && let Some(lifetime) = login.authenticate(&mut connection).await?
        {
            connection.limit_reuse(lifetime);
        }
        Ok(connection)
    }

    fn take_idle(&self, address: &str) -> Option<BrokerConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|_, connections| {
            connections.retain(BrokerConnection::is_reusable);
            !connections.is_empty()
        });
        idle.get_mut(address)?.pop()
    }

    fn release(&self, address: &str, connection: BrokerConnection) {
        self.idle.lock().entry(address.to_owned()).or_default().push(connection);
    }
}

/// Joins an advertised host, which can be an IPv6 address, with its port.
pub(crate) fn broker_address(host: &str, port: i32) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
