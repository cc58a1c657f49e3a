//! Service discovery against a mock Kubernetes API: a Service keeps its routes without ready pods, terminating pods serve while no
//! other can, a forbidden namespace does not affect the others, and labels and annotations control a traffic split.

use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};

use super::kubernetes_api::{FORBIDDEN, MockApi};
use super::{Unsupported, eventually, http2};

/// Where a pod finds its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub(super) async fn check() -> Result<Value> {
    let account = TempDir::with_prefix("weft-e2e-account-")?;
    let api = MockApi::start(account.path()).await?;
    let mount = format!(
        "mount -t tmpfs tmpfs /var/run && mkdir -p {ACCOUNT} && mount --bind '{}' {ACCOUNT} && exec \"$0\" \"$@\"",
        account.path().display()
    );
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &mount];
    let probe = Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").output();
    let is_supported = probe.is_ok_and(|output| output.status.success());
    ensure!(is_supported, Unsupported("`unshare` cannot give a process its own /var/run on this machine"));

    let ready = json!({"ready": true, "serving": true, "terminating": false});
    let cart_port = pod("cart").await?;
    let cart_pod = |conditions: &Value| api.change("endpointslices", "MODIFIED", slice("cart", cart_port, conditions));
    api.change("services", "ADDED", service("site", "http:site", "/"));
    api.change("endpointslices", "ADDED", slice("site", pod("site").await?, &ready));
    api.change("services", "ADDED", service("cart", "http:cart", "/cart"));
    api.change("services", "ADDED", service("stock", "shop.Stock", ""));

    let port = api.port.to_string();
    let namespaces = format!("{FORBIDDEN},shop");
    let settings = [
        ("KUBERNETES_SERVICE_HOST", "127.0.0.1"),
        ("KUBERNETES_SERVICE_PORT", &port),
        ("WEFT_KUBERNETES__SERVICES", "true"),
        ("WEFT_KUBERNETES__NAMESPACES", &namespaces),
        ("WEFT_RAFT__SHARDS", "1"),
    ];
    let mut cluster = Cluster::start_wrapped(1, &[&settings[..], &SMALL_DATA_DIRS].concat(), &wrapper).await?;
    let node = &cluster.addresses()[0];
    responds(node, "/home", "200 site").await.context("beside a forbidden namespace")?;
    responds(node, "/cart/1", "503").await.context("a Service that never had a pod")?;
    eventually(async || {
        let status = grpc_status(node, "/shop.Stock/Get").await?;
        ensure!(status == "14", "a gRPC Service without pods returns the status {status}, not UNAVAILABLE");
        Ok(())
    })
    .await?;

    cart_pod(&ready);
    responds(node, "/cart/1", "200 cart").await.context("a ready pod")?;
    cart_pod(&json!({"ready": false, "serving": false, "terminating": false}));
    responds(node, "/cart/1", "503").await.context("a pod that is not ready")?;
    cart_pod(&json!({"ready": false, "serving": true, "terminating": true}));
    responds(node, "/cart/1", "200 cart").await.context("a terminating pod that still serves")?;
    cart_pod(&json!({"ready": false, "serving": false, "terminating": true}));
    responds(node, "/cart/1", "503").await.context("a terminating pod that no longer serves")?;

    cluster.terminate(0, Duration::from_secs(120)).await?;
    cluster.start_node(0)?;
    responds(node, "/home", "200 site").await.context("after a restart")?;
    responds(node, "/cart/1", "503").await.context("after a restart")?;

    api.change("services", "MODIFIED", service("cart", "http:cart", "/basket"));
    responds(node, "/basket/1", "503").await.context("a new path")?;
    responds(node, "/cart/1", "200 site").await.context("a removed path")?;
    api.change("services", "DELETED", service("cart", "http:cart", "/basket"));
    responds(node, "/basket/1", "200 site").await.context("a deleted Service")?;
    ensure!(cluster.metric(0, "weft_kubernetes_faults").await? == 1.0, "the forbidden namespace is not counted");

    labels_and_settings(&api, &mut cluster).await?;
    Ok(json!({}))
}

async fn labels_and_settings(api: &MockApi, cluster: &mut Cluster) -> Result<()> {
    let node = &cluster.addresses()[0];
    let annotate = |split: Option<&str>| {
        let mut object = service("web", "http:web", "/web");
        if let Some(split) = split {
            object["metadata"]["annotations"]["weft.dev/split"] = json!(split);
        }
        api.change("services", "MODIFIED", object);
    };
    let label = |name: &str, version: &str| {
        api.change("pods", "MODIFIED", json!({"metadata": {"name": name, "labels": {"version": version}}}));
    };
    for (name, version) in [("blue", "v1"), ("green", "v2")] {
        label(name, version);
        let mut object = slice("web", pod(name).await?, &json!({}));
        object["metadata"]["name"] = json!(name);
        object["endpoints"][0]["targetRef"] = json!({"kind": "Pod", "name": name});
        api.change("endpointslices", "ADDED", object);
    }

    annotate(Some("version=v2:100"));
    always_responds(node, "200 green").await.context("a split by pod label")?;
    label("blue", "v2");
    label("green", "v1");
    always_responds(node, "200 blue").await.context("changed labels")?;
    annotate(Some("version=v1:70"));
    has_faults(cluster, 2.0).await.context("an invalid split")?;
    ensure!(cluster.log(0)?.contains("shop/web"), "the log does not name the Service with the invalid split");
    always_responds(node, "200 blue").await.context("after an invalid split")?;

    // The annotation is removed while no node watches, and the restarted node may not read pods.
    cluster.terminate(0, Duration::from_secs(120)).await?;
    annotate(None);
    api.forbids_pods.store(true, Ordering::Relaxed);
    cluster.start_node(0)?;
    responds(node, "/web", "200 green").await.context("a removed split")?;
    has_faults(cluster, 2.0).await.context("forbidden pods")?;
    let exported = weft(&["--server", node, "--namespace", "shop", "export", "services"])?;
    ensure!(!exported.contains("split"), "the split outlives its annotation: {exported}");
    annotate(Some("version=v1:100"));
    always_responds(node, "200 green").await.context("labels that were registered before pods were forbidden")
}

/// Waits until 20 consecutive requests get the same response.
async fn always_responds(node: &str, expected: &str) -> Result<()> {
    eventually(async || {
        for _ in 0..20 {
            responds_now(node, "/web", expected).await?;
        }
        Ok(())
    })
    .await
}

async fn has_faults(cluster: &Cluster, expected: f64) -> Result<()> {
    eventually(async || {
        let faults = cluster.metric(0, "weft_kubernetes_faults").await?;
        ensure!(faults == expected, "weft_kubernetes_faults is {faults}, not {expected}");
        Ok(())
    })
    .await
}

fn service(name: &str, service: &str, path: &str) -> Value {
    let host = if path.is_empty() { "" } else { "shop" };
    let annotations = json!({"weft.dev/service": service, "weft.dev/host": host, "weft.dev/path": path});
    json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"ports": [{"port": 80}]}})
}

fn slice(service: &str, port: u16, conditions: &Value) -> Value {
    json!({
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"port": port}],
        "endpoints": [{"addresses": ["127.0.0.1"], "conditions": conditions}],
    })
}

/// Starts an HTTP server that responds with `name`, and returns its port.
async fn pod(name: &'static str) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                while stream.read_line(&mut String::new()).await? > "\r\n".len() {}
                let response =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{name}", name.len());
                stream.write_all(response.as_bytes()).await
            });
        }
    });
    Ok(port)
}

/// Waits until the status and body of the response to a POST, separated by a space, begin with `expected`.
async fn responds(node: &str, path: &str, expected: &str) -> Result<()> {
    eventually(async || responds_now(node, path, expected).await).await
}

async fn responds_now(node: &str, path: &str, expected: &str) -> Result<()> {
    let mut stream = TcpStream::connect(node).await?;
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: shop\r\nweft-namespace: shop\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let status = response.split(' ').nth(1).context("a status")?;
    let body = response.split_once("\r\n\r\n").context("a body")?.1;
    ensure!(format!("{status} {body}").starts_with(expected), "{path}: expected {expected}, got {status} {body}");
    Ok(())
}

/// Returns the status of a gRPC call that fails without a response message.
async fn grpc_status(node: &str, path: &str) -> Result<String> {
    let request = http::Request::post(format!("http://{node}{path}")).header("content-type", "application/grpc");
    let mut client = http2::connect(node).await?.ready().await?;
    let (response, _) =
        client.send_request(request.header("te", "trailers").header("weft-namespace", "shop").body(())?, true)?;
    Ok(response.await?.headers().get("grpc-status").context("a gRPC status")?.to_str()?.to_owned())
}
