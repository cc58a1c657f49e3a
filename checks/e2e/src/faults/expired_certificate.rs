//! A node's certificate expires while it runs. The node reports that it is not ready and why, and loads a new
//! certificate without a restart.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustix::process::Signal;
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

/// The certificate lifetimes to try. On a slow machine, a short one can expire before the node has loaded it.
const LIFETIMES: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(10), Duration::from_secs(60)];

pub(super) async fn check() -> Result<Value> {
    let mut cluster = Cluster::start(1).await?;
    let ca = cluster.ca()?;
    let admin = cluster.admin_addresses().remove(0);
    let message = expire(&cluster, Path::new(&ca), &admin).await?;
    weft(&["ca", "issue", "n1", "--dir", &ca, "--ip", "127.0.0.1", "--replace"])?;
    cluster.signal(0, Signal::HUP)?;
    weft(&["health", "--admin-listen", &admin, "--wait", "60s"]).context("with a new certificate")?;
    cluster.check_alive()?;
    Ok(json!({"said": message}))
}

/// Gives the node a certificate that expires soon, and returns the error of `weft health` after the expiry.
async fn expire(cluster: &Cluster, ca: &Path, admin: &str) -> Result<String> {
    for life in LIFETIMES {
        shorten(ca, life)?;
        cluster.signal(0, Signal::HUP)?;
        let deadline = Instant::now() + 2 * life;
        while Instant::now() < deadline {
            let message = weft(&["health", "--admin-listen", admin]).err().map(|error| error.to_string());
            if let Some(message) =
                message.filter(|message| message.contains("has expired") && message.contains("weft ca issue"))
            {
                return Ok(message);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    bail!("the node does not report that its certificate has expired")
}

/// Replaces n1's certificate with one for the same key that is valid for `life`. `weft ca issue` only supports whole
/// days.
fn shorten(ca: &Path, life: Duration) -> Result<()> {
    let read = |name: &str| fs::read_to_string(ca.join(name)).with_context(|| format!("read {name}"));
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem")?, KeyPair::from_pem(&read("ca.key")?)?)?;
    let mut params = CertificateParams::new(["n1".to_owned(), "127.0.0.1".to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, "n1");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)? + life;
    let certificate = params.signed_by(&KeyPair::from_pem(&read("n1.key")?)?, &issuer)?;
    fs::write(ca.join("n1.pem"), certificate.pem()).context("write the certificate")
}
