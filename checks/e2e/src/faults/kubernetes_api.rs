//! A mock of the Kubernetes API server: it lists and watches namespaced objects over TLS.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use weft_e2e::cluster::weft;

/// Requests for this namespace fail with 403.
pub(super) const FORBIDDEN: &str = "forbidden";

/// A change to an object. Its resource version is its position in the history, from 1.
#[derive(Clone)]
struct Change {
    /// The end of the collection's path, such as `shop/services`.
    collection: String,
    event: Value,
}

/// The server, which stops accepting connections when it is dropped.
pub(super) struct MockApi {
    pub(super) port: u16,
    /// While it is set, new requests for pods fail with 403.
    pub(super) forbids_pods: Arc<AtomicBool>,
    history: watch::Sender<Vec<Change>>,
    _server: JoinSet<()>,
}

impl MockApi {
    /// Starts the server, and writes the files of a service account to `account`.
    pub(super) async fn start(account: &Path) -> Result<MockApi> {
        let dir = account.to_str().context("a UTF-8 path")?;
        weft(&["ca", "init", "--dir", dir])?;
        weft(&["ca", "issue", "api", "--dir", dir, "--ip", "127.0.0.1"])?;
        std::fs::copy(account.join("ca.pem"), account.join("ca.crt"))?;
        std::fs::write(account.join("token"), "mock")?;
        std::fs::write(account.join("namespace"), "bus")?;
        let chain = vec![CertificateDer::from_pem_file(account.join("api.pem"))?];
        let tls = rustls::ServerConfig::builder_with_provider(weft_e2e::crypto::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(account.join("api.key"))?)?;
        let tls = TlsAcceptor::from(Arc::new(tls));

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let (history, changes) = watch::channel(Vec::new());
        let forbids_pods = Arc::new(AtomicBool::new(false));
        let forbids = forbids_pods.clone();
        let mut server = JoinSet::new();
        server.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(tls.clone(), stream, changes.clone(), forbids.load(Ordering::Relaxed)));
            }
        });
        Ok(MockApi { port, forbids_pods, history, _server: server })
    }

    /// Records an event (`ADDED`, `MODIFIED` or `DELETED`) for an object of the namespace `shop`.
    pub(super) fn change(&self, plural: &str, event: &str, mut object: Value) {
        self.history.send_modify(|history| {
            object["metadata"]["namespace"] = json!("shop");
            object["metadata"]["resourceVersion"] = json!((history.len() + 1).to_string());
            history
                .push(Change { collection: format!("shop/{plural}"), event: json!({"type": event, "object": object}) });
        });
    }
}

/// Serves one request.
async fn serve(
    tls: TlsAcceptor,
    stream: TcpStream,
    mut history: watch::Receiver<Vec<Change>>,
    forbids_pods: bool,
) -> Result<()> {
    let mut stream = BufReader::new(tls.accept(stream).await?);
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    let target = head.split(' ').nth(1).context("a request line")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let collection = path.split_once("/namespaces/").context("a namespaced request")?.1;
    let respond =
        |status: &str| format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n");

    if collection.starts_with(FORBIDDEN) || (forbids_pods && collection.ends_with("/pods")) {
        let body =
            json!({"kind": "Status", "status": "Failure", "reason": "Forbidden", "message": "no access", "code": 403});
        stream.write_all(format!("{}{body}", respond("403 Forbidden")).as_bytes()).await?;
    } else if parameter("watch").is_none() {
        let list = list(&history.borrow(), collection);
        stream.write_all(format!("{}{list}", respond("200 OK")).as_bytes()).await?;
    } else {
        stream.write_all(respond("200 OK").as_bytes()).await?;
        let mut version: usize = parameter("resourceVersion").context("a version")?.parse()?;
        loop {
            stream.flush().await?;
            let change = history.wait_for(|history| history.len() > version).await?[version].clone();
            version += 1;
            if change.collection == collection {
                stream.write_all(format!("{}\n", change.event).as_bytes()).await?;
            }
        }
    }
    Ok(stream.shutdown().await?)
}

fn list(history: &[Change], collection: &str) -> Value {
    let changes = history.iter().filter(|change| change.collection == collection);
    let latest: BTreeMap<Option<&str>, &Value> =
        changes.map(|change| (change.event["object"]["metadata"]["name"].as_str(), &change.event)).collect();
    let items: Vec<&Value> =
        latest.values().filter(|event| event["type"] != "DELETED").map(|event| &event["object"]).collect();
    json!({"metadata": {"resourceVersion": history.len().to_string()}, "items": items})
}
