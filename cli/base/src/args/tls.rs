//! The global flags for TLS connections to nodes.

use std::io;
use std::path::{Path, PathBuf, absolute};

use clap::Args;
use serde::{Deserialize, Serialize};
use weft_sdk::Tls;

#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsFlags {
    /// Connect with TLS and trust the CA certificates in this PEM file. Default for https:// servers: the system's CAs.
    #[arg(id = "node_ca", long = "tls-ca", global = true, value_name = "FILE", env = "WEFT_TLS_CA")]
    #[serde(rename = "tls_ca", skip_serializing_if = "Option::is_none")]
    pub(super) node_ca: Option<PathBuf>,
    /// Client certificate (PEM) for mutual TLS. Requires --tls-key.
    #[arg(id = "node_cert", long = "tls-cert", global = true, value_name = "FILE", env = "WEFT_TLS_CERT")]
    #[serde(rename = "tls_cert", skip_serializing_if = "Option::is_none")]
    pub(super) node_cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(id = "node_key", long = "tls-key", global = true, value_name = "FILE", env = "WEFT_TLS_KEY")]
    #[serde(rename = "tls_key", skip_serializing_if = "Option::is_none")]
    pub(super) node_key: Option<PathBuf>,
}

impl TlsFlags {
    /// Fills the unset flags from `other`. The certificate and its key always come from the same side.
    pub fn or(self, other: TlsFlags) -> TlsFlags {
        let has_certificate = self.node_cert.is_some() || self.node_key.is_some();
        let (node_cert, node_key) =
            if has_certificate { (self.node_cert, self.node_key) } else { (other.node_cert, other.node_key) };
        TlsFlags { node_ca: self.node_ca.or(other.node_ca), node_cert, node_key }
    }

    /// Removes the client certificate.
    pub fn anonymous(self) -> TlsFlags {
        TlsFlags { node_cert: None, node_key: None, ..self }
    }

    /// Makes the file paths absolute, so that they work from any directory.
    pub fn absolute(self) -> io::Result<TlsFlags> {
        Ok(TlsFlags {
            node_ca: self.node_ca.map(absolute).transpose()?,
            node_cert: self.node_cert.map(absolute).transpose()?,
            node_key: self.node_key.map(absolute).transpose()?,
        })
    }

    /// Returns the file of trusted CA certificates.
    pub fn ca(&self) -> Option<&Path> {
        self.node_ca.as_deref()
    }

    /// Returns the TLS settings for the SDK.
    ///
    /// # Errors
    /// Fails if only one of the certificate and its key is set.
    pub fn tls(&self) -> Result<Tls, String> {
        let tls = self.node_ca.iter().fold(Tls::default(), Tls::ca_file);
        match (&self.node_cert, &self.node_key) {
            (None, None) => Ok(tls),
            (Some(cert), Some(key)) => Ok(tls.certificate_files(cert, key)),
            _ => Err("--tls-cert and --tls-key must be set together".to_owned()),
        }
    }
}
