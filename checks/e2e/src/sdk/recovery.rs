//! A running client recovers from credential problems without a restart.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use super::access::issue_token;
use super::relay::Relay;
use super::{Suite, consumers};
use weft_e2e::driver::{DriverClient, Operation, encoded, event};

/// How long a problem lasts. A client makes several attempts meanwhile.
const OUTAGE: Duration = Duration::from_millis(2_500);
/// Long enough for a slow driver to connect and subscribe.
pub(super) const CERTIFICATE_LIFE: Duration = Duration::from_secs(10);

/// A consumer and an observer that must outlast the problem.
pub(super) struct Subscribers<'a> {
    client: &'a DriverClient<'a>,
    topic: &'a str,
    consumer: Operation,
    observer: Operation,
}

impl<'a> Subscribers<'a> {
    pub(super) async fn start(client: &'a DriverClient<'a>, topic: &'a str) -> Result<Subscribers<'a>> {
        let consumer = consumers::handle(client, topic);
        let observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
        let mut subscribers = Subscribers { client, topic, consumer, observer };
        client.publish(topic, &[event("a", "before")]).await?;
        subscribers.receive("before").await?;
        Ok(subscribers)
    }

    async fn receive(&mut self, data: &str) -> Result<()> {
        while self.consumer.next("started").await.context("consumer")?["data"] != encoded(data) {}
        while self.observer.next("event").await.context("observer")?["data"] != encoded(data) {}
        Ok(())
    }

    /// Checks that publishing works again, and that both subscribers continue. Closes the client.
    pub(super) async fn recover(mut self) -> Result<()> {
        publish_until(self.client, self.topic, "after", is_receipt).await?;
        self.receive("after").await?;
        self.client.stop(self.consumer).await?;
        self.client.stop(self.observer).await?;
        self.client.close().await
    }
}

fn is_receipt(result: &Value) -> bool {
    result.is_object() && !result["error"].is_object()
}

async fn publish_until(
    client: &DriverClient<'_>,
    topic: &str,
    data: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> Result<()> {
    let publish = json!({ "topic": topic, "events": [event("a", data)] });
    let is_expected = |outcome: &Value| is_expected(outcome.pointer("/ok/results/0").unwrap_or(outcome));
    client.call_until("publish", publish, is_expected).await
}

async fn topic_with_group(admin: &DriverClient<'_>, suffix: &str) -> Result<String> {
    let topic = format!("{}-{suffix}", admin.name);
    admin.call("create_topic", json!({ "topic": topic, "partitions": 1 })).await?;
    admin.call("create_group", json!({ "topic": topic, "group": "g" })).await?;
    Ok(topic)
}

/// One seed has a certificate for another name, and is for a while the only one that responds.
pub(super) async fn wrong_certificate(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = topic_with_group(admin, "t").await?;
    let wrong = TcpListener::bind("127.0.0.1:0").await?;
    let relay = Relay::start(suite.tls_servers[0].clone()).await?;
    let servers = [wrong.local_addr()?.to_string(), relay.address.clone()];
    let scenario = async {
        let options = json!({ "servers": servers, "seeds_only": true, "tls_ca": suite.ca_file });
        let client = suite.connect(admin.driver, "two-seeds", options).await?;
        let subscribers = Subscribers::start(&client, &topic).await?;
        relay.set_down(true);
        sleep(OUTAGE).await;
        relay.set_down(false);
        subscribers.recover().await
    };
    tokio::select! { outcome = scenario => outcome, failed = serve_wrong_certificate(suite, &wrong) => failed }
}

async fn serve_wrong_certificate(suite: &Suite, listener: &TcpListener) -> Result<()> {
    let (certificate, key) = issue(suite, "other.test", Duration::from_secs(3_600))?;
    let mut config = ServerConfig::builder_with_provider(weft_e2e::crypto::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    loop {
        let handshake = acceptor.accept(listener.accept().await?.0);
        tokio::spawn(async move { drop(handshake.await) });
    }
}

/// Returns a certificate from the suite's CA, and its key.
fn issue(suite: &Suite, name: &str, life: Duration) -> Result<(rcgen::Certificate, KeyPair)> {
    let ca_key = std::fs::read_to_string(Path::new(&suite.ca_file).with_extension("key"))?;
    let issuer = Issuer::from_ca_cert_pem(&std::fs::read_to_string(&suite.ca_file)?, KeyPair::from_pem(&ca_key)?)?;
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)? + life;
    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, &issuer)?, key))
}

/// The files of a client certificate and its key.
pub(super) struct CertificateFiles(TempDir);

impl CertificateFiles {
    pub(super) fn new() -> Result<CertificateFiles> {
        Ok(CertificateFiles(TempDir::with_prefix("weft-e2e-sdk-")?))
    }

    pub(super) fn write(&self, suite: &Suite, life: Duration) -> Result<()> {
        let (certificate, key) = issue(suite, "app", life)?;
        std::fs::write(self.0.path().join("app.key"), key.serialize_pem())?;
        std::fs::write(self.0.path().join("app.pem"), certificate.pem()).context("write the certificate")
    }

    /// Returns the options of a client that uses these files.
    pub(super) fn options(&self, suite: &Suite) -> Value {
        let [certificate, key] = ["app.pem", "app.key"].map(|name| self.0.path().join(name));
        json!({ "tls_ca": suite.ca_file, "tls_cert": certificate, "tls_key": key })
    }
}

/// A client certificate is renewed before it expires, and another one only after an outage.
pub(super) async fn renewed_certificates(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let timely = async { renew_certificate(suite, admin, "timely").await.context("renewed in time") };
    let late = async { renew_certificate(suite, admin, "late").await.context("renewed late") };
    tokio::try_join!(timely, late).map(drop)
}

async fn renew_certificate(suite: &Suite, admin: &DriverClient<'_>, timing: &str) -> Result<()> {
    let topic = topic_with_group(admin, timing).await?;
    let files = CertificateFiles::new()?;
    files.write(suite, CERTIFICATE_LIFE)?;
    let expiry = Instant::now() + CERTIFICATE_LIFE;
    let client = suite.connect(admin.driver, timing, files.options(suite)).await?;
    let subscribers = Subscribers::start(&client, &topic).await?;

    if timing == "late" {
        client.wait_for_state("reconnecting").await?;
        sleep(OUTAGE).await;
    }
    files.write(suite, Duration::from_secs(3_600))?;
    while timing == "timely" && Instant::now() < expiry + OUTAGE {
        client.publish(&topic, &[event("a", "meanwhile")]).await?;
        sleep(Duration::from_millis(250)).await;
    }
    subscribers.recover().await
}

/// A token is revoked well before its file gets a new one.
pub(super) async fn late_token(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = topic_with_group(admin, "t").await?;
    let old = issue_token(suite, &topic)?;
    let file = NamedTempFile::new()?;
    std::fs::write(&file, &old.token)?;
    let client = suite.connect(admin.driver, "locked-out", json!({ "token_file": file.path() })).await?;
    let subscribers = Subscribers::start(&client, &topic).await?;

    suite.cli(&["token", "revoke", &old.id])?;
    let is_rejected = |outcome: &Value| outcome["error"]["code"] == "UNAUTHENTICATED";
    client.call_until("describe_topic", json!({ "topic": topic }), is_rejected).await?;
    sleep(OUTAGE).await;
    std::fs::write(&file, issue_token(suite, &topic)?.token)?;
    subscribers.recover().await
}

/// A publish without permission fails for certain, and succeeds once the permission is back.
pub(super) async fn restored_permission(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = topic_with_group(admin, "t").await?;
    let token = issue_token(suite, &topic)?.token;
    let client = suite.connect(admin.driver, "denied", json!({ "token": token })).await?;
    let subscribers = Subscribers::start(&client, &topic).await?;

    suite.cli(&["role", "set", &topic, "--allow", "subscribe", "--topic", &topic, "--group", "*"])?;
    let is_denied =
        |result: &Value| result["error"]["code"] == "PERMISSION_DENIED" && result["error"]["retry"] == "NEVER";
    publish_until(&client, &topic, "denied", is_denied).await?;
    let stored = suite.admin.topics().describe(&topic).await?.partitions[0].end_offset;
    client
        .start("publish", json!({ "topic": topic, "events": [event("a", "denied")] }))
        .fails_with("PERMISSION_DENIED")
        .await?;
    let end = suite.admin.topics().describe(&topic).await?.partitions[0].end_offset;
    ensure!(end == stored, "a denied event was stored");

    suite.cli(&["role", "set", &topic, "--allow", "publish,subscribe", "--topic", &topic, "--group", "*"])?;
    subscribers.recover().await
}
