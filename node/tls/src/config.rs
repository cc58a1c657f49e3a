//! The tables of the configuration that name certificates.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Clients;

/// `[tls]`: PEM files made by `weft ca`. They are read again while the node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The cluster's CA. Every certificate it has issued is a node of this cluster.
    pub ca: PathBuf,
    /// This node's certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

impl Default for TlsConfig {
    fn default() -> Self {
        TlsConfig { ca: "/etc/weft/ca.pem".into(), cert: "/etc/weft/node.pem".into(), key: "/etc/weft/node.key".into() }
    }
}

/// TLS of a port for clients: PEM files, from whatever CA the clients believe. They are read again while the node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerTlsConfig {
    /// The certificate that clients see, and those between it and its CA; empty: the port has no TLS.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Who signs the certificates of clients, which are then asked for one; empty: they are not.
    pub client_ca: PathBuf,
    /// Serve clients that show no certificate as well.
    pub client_optional: bool,
    /// Serve clients without TLS as well, on the same port.
    pub plain: bool,
}

impl ServerTlsConfig {
    /// Whether the port has TLS.
    pub fn is_on(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }

    /// Checks that what is given goes together. `table`: its name in the configuration.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self, table: &str) -> Result<(), String> {
        let is_set = |file: &PathBuf| !file.as_os_str().is_empty();
        match (self.is_on(), is_set(&self.key)) {
            (true, false) => return Err(format!("{table}.cert is set, but {table}.key is not: set both")),
            (false, true) => return Err(format!("{table}.key is set, but {table}.cert is not: set both")),
            _ => {}
        }
        for (key, given) in [("plain", self.plain), ("client_ca", is_set(&self.client_ca))] {
            if given && !self.is_on() {
                return Err(format!(
                    "{table}.{key} is set, but the port has no TLS: set {table}.cert and {table}.key, or remove it"
                ));
            }
        }
        if self.client_optional && !is_set(&self.client_ca) {
            return Err(format!(
                "{table}.client_optional is set, but {table}.client_ca is not: set it to request client certificates"
            ));
        }
        Ok(())
    }

    /// Which clients are served.
    pub(crate) fn clients(&self) -> Clients {
        match (self.client_ca.as_os_str().is_empty(), self.client_optional) {
            (true, _) => Clients::All,
            (false, optional) => Clients::Asked { optional },
        }
    }
}
