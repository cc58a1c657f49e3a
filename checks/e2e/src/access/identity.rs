//! What instances learn about their callers, and roles that are limited to methods and paths.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::HeaderMap;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weft_e2e::cluster::Cluster;
use weft_proto::v1::Permission::Call;
use weft_proto::v1::Role;
use weft_sdk::{Access, ErrorCode};
use weft_thrift_wire::{MessageHeader, MessageType, Protocol};

use super::TIMEOUT;
use super::instances::{GRPC, Instances, THRIFT, THRIFT_SESSIONS, mark};
use super::matrix::{DENIED, holder, role};
use super::operations::{FOR_CLIENTS, Operation};
use super::probe::{Credential, FORGED, FORGED_HEADERS, Outcome, Ports, Probe};
use super::table::{OutcomeTable, start_probe};
use crate::report::Report;

/// Calls that carry the forged headers in other places than those of [`FOR_CLIENTS`] do.
const UNUSUAL_CALLS: [Operation; 3] = [
    Operation { name: "WebSocket call", needs: Call, run: |visit| Box::pin(upgrade(visit)) },
    Operation { name: "HTTP trailers", needs: Call, run: |visit| Box::pin(http_trailers(visit)) },
    Operation { name: "gRPC trailers", needs: Call, run: |visit| Box::pin(grpc_trailers(visit)) },
];

fn calls() -> Vec<Operation> {
    FOR_CLIENTS.into_iter().filter(|operation| operation.needs == Call).chain(UNUSUAL_CALLS).collect()
}

/// Every kind of call reaches its instance with the caller's principal and without forged headers. `access` is connected to `node`.
pub(super) async fn principals(cluster: &Cluster, node: usize, access: &Access, instances: &Instances) -> Result<()> {
    let principal = format!("caller-at-{node}");
    let token = Credential::Token(holder(access, role(&principal, &[Call])).await?);
    for operation in calls() {
        let probe = Probe::new(&Ports::of(cluster, node), token.clone(), &instances.served);
        let _open = start_probe(operation, probe.clone()).await.with_context(|| operation.name)?;
        instances.expect_principal(&mark(&probe), &principal).await.context(operation.name)?;
    }
    ensure!(instances.find(FORGED).is_none(), "a forged header reached an instance: {:?}", instances.find(FORGED));
    Ok(())
}

/// A handler delivery has the principal of a node.
pub(super) async fn handlers(weft: impl Fn(&[&str]) -> Result<String>, instances: &Instances) -> Result<()> {
    weft(&["topic", "create", "vault-handled"])?;
    weft(&["handler", "bind", "vault-handled", "vault", &format!("{GRPC}/Handle")])?;
    weft(&["publish", "vault-handled", "--data", "x"])?;
    instances.expect_principal("EventHandler/Handle", "node:n").await?;
    weft(&["topic", "delete", "vault-handled", "--yes"]).map(drop)
}

/// A role permits the methods and paths that it lists, and no others.
pub(super) async fn methods(ports: Ports, access: &Access, instances: &Instances, report: &mut Report) -> Result<()> {
    let limited = async |name: &str, methods: &[&str]| {
        let methods = methods.iter().map(|method| (*method).to_owned()).collect();
        holder(access, Role { methods, ..role(name, &[Call]) }).await.map(Credential::Token)
    };
    let [pooled, sessions] = [THRIFT, THRIFT_SESSIONS].map(|service| format!("thrift:{service}/*"));
    let listed = limited("listed", &[&format!("{GRPC}/*"), &pooled, &sessions, "/vault"]).await?;
    let others = limited("others", &["Close", "DELETE /vault", "/vault/public"]).await?;
    let mut table = OutcomeTable::new(calls(), ports.clone(), instances.served.clone());
    table.check_initial("listed methods", |_| (listed.clone(), Outcome::Served)).await;
    table.check_initial("other methods", |_| (others.clone(), DENIED)).await;
    table.end("methods", report);

    let probe = Probe::new(&ports, others, &instances.served);
    for path in ["../secret", "%2e%2e/secret", "..%2fsecret", "..;/secret", "..\\secret"] {
        let request = probe.request("GET", &format!("/vault/public/{path}")).header("weft-timeout", "5s");
        let outcome = Outcome::of(probe.http(&ports.client).await?.complete(request, "").await);
        report.check(outcome == DENIED, || format!("GET /vault/public/{path}: {outcome}"));
    }
    let empty_struct = [0];
    let call = |name: &str| {
        MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name, seqid: 0 }.join(&empty_struct)
    };
    for service in [THRIFT, THRIFT_SESSIONS] {
        let frame = [call(&format!("{service}:Close")), call("Open")].concat();
        let outcome = timeout(TIMEOUT, probe.thrift().await?.send(frame)).await.map(Outcome::of);
        let is_rejected = outcome == Ok(Outcome::Refused(ErrorCode::InvalidArgument));
        report.check(is_rejected, || format!("a second call inside a permitted one to {service}: {outcome:?}"));
    }
    Ok(())
}

/// An instance that requires a client certificate passes its health check and receives calls. `directory` holds the CA.
pub(super) async fn client_certificate(
    weft: impl Fn(&[&str]) -> Result<String>,
    directory: &str,
    probe: Probe,
) -> Result<()> {
    let file = |name: &str| format!("{directory}/{name}");
    let provider = weft_e2e::crypto::provider();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(file("ca.pem"))?)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let chain = vec![CertificateDer::from_pem_file(file("ports.pem"))?];
    let key = PrivateKeyDer::from_pem_file(file("ports.key"))?;
    let acceptor =
        TlsAcceptor::from(Arc::new(config.with_client_cert_verifier(verifier).with_single_cert(chain, key)?));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let accepting = acceptor.accept(stream);
            tokio::spawn(async move {
                let mut stream = accepting.await?;
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") && stream.read_buf(&mut request).await? > 0 {}
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").await?;
                stream.shutdown().await
            });
        }
    });
    let ca = file("ca.pem");
    weft(&[
        "service",
        "register",
        "http:mutual",
        "--address",
        &address,
        "--check",
        "http:/",
        "--tls",
        "--tls-ca",
        &ca,
    ])?;
    let calling = async {
        while probe.http(&probe.ports.client).await?.complete(probe.request("GET", "/mutual"), "").await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        anyhow::Ok(())
    };
    timeout(TIMEOUT, calling).await.context("an instance that requires a client certificate cannot be called")?
}

/// The client also names the principal's header as hop-by-hop, which must not remove the node's.
async fn upgrade(probe: Probe) -> Result<()> {
    let request = probe.request("GET", &format!("/vault/{}", mark(&probe)));
    let request = request.header("connection", "upgrade, weft-principal").header("upgrade", "websocket");
    probe.http(&probe.ports.client).await?.complete(request, "").await
}

/// The marker is in the trailers, so the call counts as served only once they have arrived.
async fn http_trailers(probe: Probe) -> Result<()> {
    let headers = probe.request("POST", "/vault").body(())?.into_parts().0.headers;
    let head: String =
        headers.iter().map(|(name, value)| format!("{name}: {}\r\n", value.as_bytes().escape_ascii())).collect();
    let forged: String = FORGED_HEADERS.iter().map(|name| format!("{name}: {FORGED}\r\n")).collect();
    let names = FORGED_HEADERS.join(", ");
    let request = format!(
        "POST /vault HTTP/1.1\r\n{head}transfer-encoding: chunked\r\ntrailer: visit, {names}\r\n\r\n\
         1\r\nx\r\n0\r\n{forged}visit: {}\r\n\r\n",
        mark(&probe)
    );
    let mut stream = probe.connect(&probe.ports.client).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    ensure!(!status.ends_with(b"403"), DENIED);
    Ok(())
}

async fn grpc_trailers(probe: Probe) -> Result<()> {
    let mut trailers = HeaderMap::new();
    for name in FORGED_HEADERS {
        trailers.append(http::HeaderName::try_from(name)?, FORGED.parse()?);
    }
    trailers.append("visit", mark(&probe).parse()?);
    probe.grpc().await?.send_trailers(&format!("{GRPC}/Open"), trailers).await
}
