//! Name resolution and proxying for Services, in place of cluster DNS and kube-proxy.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use super::kubelet::Machines;

/// The current backends of a Service port.
type Targets = Arc<Mutex<Vec<SocketAddr>>>;

/// A TCP proxy for each port of each Service that has a cluster IP.
#[derive(Default)]
pub(super) struct ServiceProxies(BTreeMap<SocketAddr, Targets>);

/// Updates the hosts file and the proxies from the current Services and EndpointSlices.
pub(super) async fn reconcile(machines: &Machines, proxies: &mut ServiceProxies) -> Result<()> {
    let services = machines.api.list("/api/v1/services").await?;
    let slices = machines.api.list("/apis/discovery.k8s.io/v1/endpointslices").await?;
    let mut names = String::new();
    for service in &services {
        let metadata = &service["metadata"];
        let spec = &service["spec"];
        let name = metadata["name"].as_str().context("a Service has a name")?;
        let namespace = metadata["namespace"].as_str().context("a Service has a namespace")?;
        let domain = format!("{name}.{namespace}.svc");
        let own_slices = slices.iter().filter(|slice| {
            let labels = &slice["metadata"]["labels"];
            slice["metadata"]["namespace"] == *namespace && labels["kubernetes.io/service-name"] == *name
        });
        match spec["clusterIP"].as_str() {
            Some("None") => {
                for endpoint in own_slices.flat_map(ready) {
                    let address = endpoint["addresses"][0].as_str().unwrap_or_default();
                    write!(names, "{address} {domain}.cluster.local {domain} {name}.{namespace} {name}")?;
                    if let Some(host) = endpoint["hostname"].as_str() {
                        write!(names, " {host}.{domain}.cluster.local {host}.{domain} {host}.{name}")?;
                    }
                    names.push('\n');
                }
            }
            Some(address) => {
                writeln!(names, "{address} {domain}.cluster.local {domain} {name}.{namespace} {name}")?;
                let own_slices: Vec<&Value> = own_slices.collect();
                for port in spec["ports"].as_array().into_iter().flatten() {
                    let number = u16::try_from(port["port"].as_u64().context("a port has a number")?)?;
                    proxies.set_targets(SocketAddr::new(address.parse()?, number), targets(&own_slices, port)).await?;
                }
            }
            None => {}
        }
    }
    machines.network.set_hosts(&names)
}

fn ready(slice: &Value) -> impl Iterator<Item = &Value> {
    slice["endpoints"].as_array().into_iter().flatten().filter(|endpoint| endpoint["conditions"]["ready"] != false)
}

fn targets(slices: &[&Value], port: &Value) -> Vec<SocketAddr> {
    let name = port["name"].as_str().unwrap_or_default();
    let of_slice = |slice: &&Value| {
        let ports = slice["ports"].as_array().into_iter().flatten();
        let number =
            ports.clone().find(|it| it["name"].as_str().unwrap_or_default() == name).and_then(|it| it["port"].as_u64());
        let number = number.and_then(|number| u16::try_from(number).ok());
        let parse = move |it: &Value| Some(SocketAddr::new(it["addresses"][0].as_str()?.parse().ok()?, number?));
        ready(slice).filter_map(parse).collect::<Vec<_>>()
    };
    slices.iter().flat_map(of_slice).collect()
}

impl ServiceProxies {
    async fn set_targets(&mut self, at: SocketAddr, targets: Vec<SocketAddr>) -> Result<()> {
        if let Some(known) = self.0.get(&at) {
            *known.lock().expect("no holder panics") = targets;
            return Ok(());
        }
        // The listener is never closed, because a Service keeps its cluster IP for as long as it exists.
        let listener = TcpListener::bind(at).await.with_context(|| format!("listen for a Service on {at}"))?;
        let targets = Arc::new(Mutex::new(targets));
        self.0.insert(at, targets.clone());
        tokio::spawn(serve(listener, targets));
        Ok(())
    }
}

async fn serve(listener: TcpListener, targets: Targets) {
    let mut count = 0_usize;
    while let Ok((mut client, _)) = listener.accept().await {
        let targets = targets.lock().expect("no holder panics").clone();
        count += 1;
        // Without a ready backend, the connection is closed.
        let Some(target) = targets.get(count % targets.len().max(1)).copied() else { continue };
        tokio::spawn(async move {
            if let Ok(mut pod) = TcpStream::connect(target).await {
                let _ = copy_bidirectional(&mut client, &mut pod).await;
            }
        });
    }
}
