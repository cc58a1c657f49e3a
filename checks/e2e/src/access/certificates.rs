//! Client certificates on every port. An invalid certificate fails the handshake, a valid one has the permissions of
//! its name's roles, and open connections close when it expires.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, ClientConfig, RootCertStore};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};
use weft_e2e::cluster::weft;

use super::matrix::{DENIED, UNKNOWN};
use super::operations::{FOR_CLIENTS, METRICS, Operation};
use super::probe::{Credential, Outcome, Ports, Probe, ServedProbes};
use super::table::OutcomeTable;
use super::{TIMEOUT, TTL};

/// The certificate name that is granted a role.
pub(super) const HOLDER: &str = "spiffe://shop.example/cart";
const HOUR_S: i64 = 3_600;
/// The lifetimes to try for a certificate that must expire. On a slow machine, the short one can expire before all
/// operations have been served.
const LIFETIMES: [Duration; 2] = [TTL, Duration::from_secs(60)];

/// The directories of two CAs: the one that signs the listeners' and clients' certificates, and an untrusted one.
pub(super) struct Authorities {
    pub(super) own: String,
    foreign: String,
}

impl Authorities {
    pub(super) fn make(directory: &Path) -> Result<Authorities> {
        let directory = directory.to_str().context("the path is not UTF-8")?;
        let own = format!("{directory}/clients");
        let foreign = format!("{directory}/foreign");
        for dir in [&own, &foreign] {
            weft(&["ca", "init", "--dir", dir, "--for-clients"])?;
        }
        weft(&["ca", "issue", "ports", "--dir", &own, "--ip", "127.0.0.1"])?;
        Ok(Authorities { own, foreign })
    }

    /// Returns the nodes' TLS settings as environment variables. Plaintext clients are accepted too.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let file = |name: &str| format!("{}/{name}", self.own);
        let mut all = vec![("WEFT_THRIFT__TLS__CLIENT_CA".to_owned(), file("ca.pem"))];
        all.extend(
            [("CERT", "ports.pem"), ("KEY", "ports.key")]
                .map(|(key, name)| (format!("WEFT_CALLS__TLS_{key}"), file(name))),
        );
        for port in ["API", "ADMIN", "KAFKA"] {
            let keys = [("CERT", file("ports.pem")), ("KEY", file("ports.key")), ("CLIENT_CA", file("ca.pem"))];
            let keys = keys.into_iter().chain([("PLAIN", "true".to_owned())]);
            all.extend(keys.map(|(key, value)| (format!("WEFT_{port}__TLS__{key}"), value)));
        }
        all
    }
}

/// Builds TLS client configurations that trust the listeners' certificates.
struct TlsClients {
    roots: Arc<RootCertStore>,
    now_s: i64,
}

impl TlsClients {
    fn builder(&self) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>> {
        let builder = ClientConfig::builder_with_provider(weft_e2e::crypto::provider());
        Ok(builder.with_safe_default_protocol_versions()?.with_root_certificates(self.roots.clone()))
    }

    /// Returns a certificate from the CA in `directory`, valid from `from_s` to `until_s` seconds after `now_s`.
    fn certificate(&self, directory: &str, name: &str, (from_s, until_s): (i64, i64)) -> Result<Credential> {
        let read = |file: &str| std::fs::read_to_string(format!("{directory}/{file}"));
        let issuer = Issuer::from_ca_cert_pem(&read("ca.pem")?, KeyPair::from_pem(&read("ca.key")?)?)?;
        let at = |after_s: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs((self.now_s + after_s) as u64);
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = (at(from_s), at(until_s));
        params.subject_alt_names = vec![SanType::URI(name.try_into()?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let chain = vec![params.signed_by(&key, &issuer)?.der().clone()];
        let config = self.builder()?.with_client_auth_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
        Ok(Credential::Certificate(Arc::new(config)))
    }
}

/// Returns the outcomes, and the time from a certificate's expiry until its last connection closed. `nodes_ca` is the
/// CA of the Thrift listener's certificate.
pub(super) async fn check(
    Authorities { own, foreign }: Authorities,
    nodes_ca: String,
    ports: Ports,
    served: ServedProbes,
) -> Result<(OutcomeTable, Duration)> {
    let mut roots = RootCertStore::empty();
    for file in [nodes_ca, format!("{own}/ca.pem")] {
        roots.add(CertificateDer::from_pem_file(file)?)?;
    }
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let clients = TlsClients { roots: Arc::new(roots), now_s: now_s as i64 };
    let good = (-HOUR_S, HOUR_S);
    let (mut table, took) = expires(&clients, &own, &ports, &served).await?;

    let but_metrics = |operation: &Operation, why: &Outcome| {
        if operation.name == METRICS.name { Outcome::Served } else { why.clone() }
    };
    for (heading, name, expected) in [
        ("good", HOLDER, Outcome::Served),
        ("no role", "spiffe://shop.example/till", DENIED),
        ("as a node", "node:n1", UNKNOWN),
    ] {
        let shown = clients.certificate(&own, name, good)?;
        table.check_initial(heading, |operation| (shown.clone(), but_metrics(operation, &expected))).await;
    }

    use AlertDescription::{CertificateExpired, CertificateRequired, DecryptError};
    for (heading, shown, expected) in [
        ("none", Credential::Certificate(Arc::new(clients.builder()?.with_no_client_auth())), CertificateRequired),
        ("expired", clients.certificate(&own, HOLDER, (-2 * HOUR_S, -HOUR_S))?, CertificateExpired),
        ("not valid yet", clients.certificate(&own, HOLDER, (HOUR_S, 2 * HOUR_S))?, CertificateExpired),
        // The foreign CA has the same name as the trusted one, so the signature check is what fails.
        ("foreign", clients.certificate(&foreign, HOLDER, good)?, DecryptError),
    ] {
        for address in [&ports.client, &ports.thrift, &ports.kafka, &ports.admin] {
            let received = alert(Probe::new(&ports, shown.clone(), &served), address).await?;
            ensure!(received == expected, "{address} sends {received:?} to a certificate that is {heading}");
        }
        table.check_initial(heading, |_| (shown.clone(), Outcome::Ended)).await;
    }
    Ok((table, took))
}

/// Returns a table whose column is a certificate that expires while its clients are served, and the time until the last
/// of them was disconnected.
async fn expires(
    clients: &TlsClients,
    own: &str,
    ports: &Ports,
    served: &ServedProbes,
) -> Result<(OutcomeTable, Duration)> {
    for life in LIFETIMES {
        let end_s = (SystemTime::now().duration_since(UNIX_EPOCH)? + life).as_secs();
        let ending = clients.certificate(own, HOLDER, (-HOUR_S, end_s as i64 - clients.now_s))?;
        let is_over = async {
            sleep((UNIX_EPOCH + Duration::from_secs(end_s)).duration_since(SystemTime::now())?).await;
            Ok(())
        };
        let mut table = OutcomeTable::new([&FOR_CLIENTS[..], &[METRICS]].concat(), ports.clone(), served.clone());
        if let Ok(took) = table.check_after_change("expires", ending, is_over, |_| Outcome::Ended).await {
            return Ok((table, took));
        }
    }
    anyhow::bail!("certificates that are valid for {LIFETIMES:?} expired before all were served")
}

/// Returns the alert with which a listener rejects a handshake. In TLS 1.3 the client reads it only after its own
/// handshake has finished.
async fn alert(probe: Probe, address: &str) -> Result<AlertDescription> {
    let mut io = probe.connect(address).await?;
    let read = timeout(TIMEOUT, io.read_u8()).await.with_context(|| format!("{address} accepts a bad certificate"))?;
    match read.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => Ok(*alert),
        _ => anyhow::bail!("{address} answers a bad certificate with {read:?}"),
    }
}
