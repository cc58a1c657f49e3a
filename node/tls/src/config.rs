//! The configuration sections that name certificate files.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

use crate::ClientAuth;

/// The `[tls]` section: the node's PEM files, as created by `weft ca`. They are reloaded while the node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The cluster's CA. Every certificate it has issued is a node of this cluster.
    pub ca: PathBuf,
    /// This node's certificate.
    pub cert: PathBuf,
    /// The private key of this node's certificate.
    pub key: PathBuf,
}

impl Default for TlsConfig {
    fn default() -> Self {
        TlsConfig { ca: "/etc/weft/ca.pem".into(), cert: "/etc/weft/node.pem".into(), key: "/etc/weft/node.key".into() }
    }
}

/// TLS on a client port: PEM files from any CA that the clients trust. They are reloaded while the node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerTlsConfig {
    /// The server certificate, followed by any intermediate certificates. If empty, TLS is disabled.
    pub cert: PathBuf,
    /// The private key of the server certificate.
    pub key: PathBuf,
    /// The CA that signs client certificates. If set, clients must present a certificate (mutual TLS).
    pub client_ca: PathBuf,
    /// Whether to also serve clients that present no certificate.
    pub client_optional: bool,
    /// Whether to also serve clients without TLS on the same port.
    pub plain: bool,
}

impl ServerTlsConfig {
    /// Whether TLS is enabled.
    pub fn is_enabled(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }

    /// Checks that the settings are consistent. `table` is the section's name in the configuration.
    ///
    /// # Errors
    /// Returns the first invalid key and the remedy.
    pub fn check(&self, table: &str) -> Result<(), InvalidSetting> {
        let is_set = |file: &PathBuf| !file.as_os_str().is_empty();
        match (self.is_enabled(), is_set(&self.key)) {
            (true, false) => {
                return Err(InvalidSetting::new(
                    format!("{table}.cert"),
                    format!("is set, but {table}.key is not: set both"),
                ));
            }
            (false, true) => {
                return Err(InvalidSetting::new(
                    format!("{table}.key"),
                    format!("is set, but {table}.cert is not: set both"),
                ));
            }
            _ => {}
        }
        for (key, given) in [("plain", self.plain), ("client_ca", is_set(&self.client_ca))] {
            if given && !self.is_enabled() {
                return Err(InvalidSetting::new(
                    format!("{table}.{key}"),
                    format!("is set, but the port has no TLS: set {table}.cert and {table}.key, or remove it"),
                ));
            }
        }
        if self.client_optional && !is_set(&self.client_ca) {
            return Err(InvalidSetting::new(
                format!("{table}.client_optional"),
                format!("is set, but {table}.client_ca is not: set it to request client certificates"),
            ));
        }
        Ok(())
    }

    /// Returns the client authentication mode that these settings select.
    pub(crate) fn client_auth(&self) -> ClientAuth {
        match (self.client_ca.as_os_str().is_empty(), self.client_optional) {
            (true, _) => ClientAuth::Disabled,
            (false, optional) => ClientAuth::Requested { optional },
        }
    }
}
