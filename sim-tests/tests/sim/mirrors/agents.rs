//! Agents follow a switch with their tunnels and their registrations.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_agent::{Agent, Destination, Offer, ServedPort};
use weft_host::{Host, Listener};
use weft_sdk::{ConfigureServiceRequest, Policy};
use weft_sim::cluster::CLIENTS;
use weft_sim::host::{NodeControl, SimHost};
use weft_sim::workload::queries::eventually;

use super::{Site, run};
use crate::scenarios::ms;

const SERVICE: &str = "tcp:echo";
const ALIAS: &str = "echo:7";
const SERVER_PORT: u16 = 9000;
const INBOUND_PORT: u16 = 9001;
const UPSTREAM_PORT: u16 = 9002;

fn address(port: u16) -> SocketAddr {
    SocketAddr::new(turmoil::lookup(CLIENTS), port)
}

async fn echo(mut listener: Box<dyn Listener>) {
    while let Ok(connection) = listener.accept().await {
        let (mut from, mut to) = tokio::io::split(connection.io);
        tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
    }
}

async fn call(host: &Arc<dyn Host>) -> Option<u8> {
    let mut io = host.connect(address(UPSTREAM_PORT)).await.ok()?.io;
    io.write_u8(7).await.ok()?;
    io.read_u8().await.ok()
}

/// Starts a server, and an agent that offers and calls it, and knows only the nodes of `site`.
async fn start_agent(site: &Site) -> turmoil::Result<Arc<dyn Host>> {
    let host: Arc<dyn Host> = SimHost::new(NodeControl::new(CLIENTS, 1));
    let listen = |port| host.listen(SocketAddr::from(([0; 4], port)));
    tokio::spawn(echo(listen(SERVER_PORT).await?));
    let port = ServedPort {
        service: SERVICE.into(),
        address: address(SERVER_PORT),
        names_address: true,
        has_proxy_protocol: false,
        check: Default::default(),
        metadata: watch::channel(Vec::new()).1,
    };
    let offer = Offer {
        client: site.application().await?,
        address: address(INBOUND_PORT).to_string(),
        metadata: Vec::new(),
        ports: vec![port],
        serving: watch::channel(true).1,
        is_ephemeral: false,
        registered: watch::Sender::new(false),
    };
    let agent = Agent {
        servers: site.shared.servers.clone(),
        tls: None,
        token: watch::channel(String::new()).1,
        namespace: String::new(),
        zone: String::new(),
        upstreams: vec![(listen(UPSTREAM_PORT).await?, Destination::Fixed(ALIAS.into()))],
        inbound: Some((vec![listen(INBOUND_PORT).await?], offer)),
        pod: None,
        drain_timeout: ms(1_000),
        platform: Default::default(),
    };
    tokio::spawn(agent.run(host.clone(), CancellationToken::new()));
    Ok(host)
}

#[test]
fn an_agent_calls_and_serves_through_the_standby_after_a_switch() {
    run(2165, 1, |sites| async move {
        let service = ConfigureServiceRequest {
            service: SERVICE.into(),
            policies: vec![Policy { aliases: vec![ALIAS.into()], ..Policy::default() }],
            set_policies: true,
            create: true,
            ..Default::default()
        };
        sites.source.client.services().update(service).await?;
        let host = start_agent(&sites.source).await?;
        eventually("the source has the instance", async || call(&host).await).await;
        sites.switch().await?;

        let services = sites.standby.client.services();
        let is_healthy = async || services.list().await.ok()?.pop().filter(|service| service.instances_healthy == 1);
        timeout(ms(10_000), eventually("the standby has the instance", is_healthy)).await?;
        assert_eq!(call(&host).await, Some(7));

        // Only the standby knows that the alias has ended.
        services
            .update(ConfigureServiceRequest { service: SERVICE.into(), set_policies: true, ..Default::default() })
            .await?;
        assert_eq!(call(&host).await, None);
        Ok(())
    });
}
