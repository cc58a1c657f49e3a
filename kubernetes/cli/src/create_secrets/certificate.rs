//! The certificate of the client ports. It has a CA of its own, because a certificate of the cluster CA identifies a node.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{Patch, PatchParams};
use weft_host::Host;
use weft_kubernetes_base::api::ApiError;
use weft_tls::{Authority, IssuedCertificate, KeyAlgorithm};

use super::{create, secret, tls_secret};

const VALIDITY: Duration = Duration::from_hours(365 * 24);

/// Writes a new certificate for `hosts` to the Secret `name`. Creates the CA in the Secret `ca_name` if there is none.
pub(super) async fn renew(
    secrets: &Api<Secret>,
    host: &dyn Host,
    ca_name: &str,
    name: &str,
    hosts: &[String],
) -> Result<()> {
    let unreadable = || format!("cannot read the Secret {ca_name}");
    if secrets.get_opt(ca_name).await.map_err(ApiError::from).with_context(unreadable)?.is_none() {
        let authority = Authority::create_with(host, ca_name, KeyAlgorithm::P256)?;
        create(secrets, ca_name, tls_secret(ca_name, authority.issued())).await?;
    }
    let ca = secrets.get(ca_name).await.map_err(ApiError::from).with_context(unreadable)?;
    let issued = issue(host, &ca, name, hosts).with_context(|| format!("the Secret {ca_name}"))?;

    // Without `force`, this fails if another program has written a certificate under this name.
    let written = secrets.patch(name, &PatchParams::apply("weft"), &Patch::Apply(&issued)).await;
    written.map(drop).map_err(ApiError::from).with_context(|| format!("cannot write the Secret {name}"))
}

fn issue(host: &dyn Host, ca: &Secret, name: &str, hosts: &[String]) -> Result<Secret> {
    let ca_pem = text(ca, "tls.crt");
    let pem = IssuedCertificate { cert_pem: ca_pem.clone(), key_pem: text(ca, "tls.key") };
    let authority = Authority::parse(pem, Path::new("tls.crt"), Path::new("tls.key"))?;

    let mut names = Vec::new();
    let mut ips: Vec<IpAddr> = Vec::new();
    for entry in hosts {
        match entry.parse() {
            Ok(ip) => ips.push(ip),
            Err(_) => names.push(entry.clone()),
        }
    }
    let IssuedCertificate { cert_pem, key_pem } = authority.issue_for(host, name, &names, &ips, VALIDITY)?;
    Ok(secret(name, "kubernetes.io/tls", [("tls.crt", cert_pem), ("tls.key", key_pem), ("ca.crt", ca_pem)]))
}

fn text(secret: &Secret, key: &str) -> String {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName};
    use rustls::server::ParsedCertificate;
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;

    #[test]
    fn each_certificate_is_new_and_names_the_hosts_under_one_ca() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = tls_secret("ca", Authority::create_with(&host, "ca", KeyAlgorithm::P256).unwrap().issued());
        let hosts = ["*.weft-nodes.bus.svc", "::1"].map(String::from);
        let [first, second] = [(); 2].map(|()| issue(&host, &ca, "tls", &hosts).unwrap());
        assert_ne!(text(&first, "tls.key"), text(&second, "tls.key"));
        assert_eq!(text(&second, "ca.crt"), text(&ca, "tls.crt"));

        let certificate = CertificateDer::from_pem_slice(text(&second, "tls.crt").as_bytes()).unwrap();
        let certificate = ParsedCertificate::try_from(&certificate).unwrap();
        for (name, is_listed) in [("weft-0.weft-nodes.bus.svc", true), ("::1", true), ("weft.shop.svc", false)] {
            let verified = rustls::client::verify_server_name(&certificate, &ServerName::try_from(name).unwrap());
            assert_eq!(verified.is_ok(), is_listed, "{name}");
        }

        let error = issue(&host, &first, "tls", &hosts).unwrap_err();
        assert!(error.to_string().contains("is not a CA certificate"), "{error}");
    }
}
