//! A TCP service behind agents, while their node fails and their token expires.

mod addresses;
mod cable;
mod direct;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_agent::{Agent, Destination, Offer, ServedPort};
use weft_host::{BoxFuture, Connection, Host, Listener};
use weft_sdk::{Client, ConfigureServiceRequest, Permission, Policy, Role};
use weft_sim::cluster::CLIENTS;
use weft_sim::host::{NodeControl, SimHost};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const SERVICE: &str = "tcp:echo";
const ALIAS: &str = "echo:7";
const SERVER_PORT: u16 = 9000;
const INBOUND_PORT: u16 = 9001;
const UPSTREAM_PORT: u16 = 9002;
/// A second server, whose address is an alias of the service.
const ALIASED_PORT: u16 = 9003;
/// These receive connections as if they had been redirected from `ALIASED_PORT` and from `SERVER_PORT`.
const CAPTURED_ALIAS_PORT: u16 = 9004;
const CAPTURED_OTHER_PORT: u16 = 9005;
const LAST_BYTE: u8 = 9;

fn address(port: u16) -> SocketAddr {
    SocketAddr::new(turmoil::lookup(CLIENTS), port)
}

struct RedirectedListener {
    socket: Box<dyn Listener>,
    original: SocketAddr,
}

impl Listener for RedirectedListener {
    fn local_addr(&self) -> SocketAddr {
        self.socket.local_addr()
    }

    fn accept(&mut self) -> BoxFuture<'_, std::io::Result<Connection>> {
        Box::pin(async move { Ok(Connection { io: self.socket.accept().await?.io, remote: self.original }) })
    }
}

fn redirected(socket: Box<dyn Listener>, port: u16) -> (Box<dyn Listener>, Destination) {
    (Box::new(RedirectedListener { socket, original: address(port) }), Destination::Original)
}

/// Returns each byte. Long after the end of the input, it sends [`LAST_BYTE`].
async fn echo(mut listener: Box<dyn Listener>) {
    while let Ok(connection) = listener.accept().await {
        let (mut from, mut to) = tokio::io::split(connection.io);
        tokio::spawn(async move {
            tokio::io::copy(&mut from, &mut to).await?;
            sleep(ms(6_000)).await;
            to.write_u8(LAST_BYTE).await
        });
    }
}

async fn echoes(connection: &mut Connection) -> bool {
    connection.io.write_u8(7).await.is_ok()
        && timeout(ms(30_000), connection.io.read_u8())
            .await
            .expect("it responds or closes")
            .is_ok_and(|byte| byte == 7)
}

async fn token(admin: &Client, principal: &str, ttl_ms: u64) -> anyhow::Result<String> {
    admin.access().grant("caller", principal).await?;
    Ok(admin.access().create_token(principal, Vec::new(), Some(ms(ttl_ms))).await?.text)
}

/// Starts the server, and an agent in the zone of the first node, which is the only one that it is given.
async fn start(shared: &WorkloadContext) -> anyhow::Result<(Client, Arc<dyn Host>, watch::Sender<String>)> {
    let admin = shared.connect_with_retry(1).await;
    let role = Role { name: "caller".into(), allows: vec![Permission::Call.into()], ..Role::default() };
    while admin.access().set_role(role.clone()).await.is_err() {
        sleep(ms(100)).await;
    }
    let policies = vec![Policy { aliases: vec![ALIAS.into(), address(ALIASED_PORT).to_string()], ..Policy::default() }];
    let service = ConfigureServiceRequest {
        service: SERVICE.into(),
        policies,
        set_policies: true,
        create: true,
        ..Default::default()
    };
    admin.services().update(service).await?;

    let host: Arc<dyn Host> = SimHost::new(NodeControl::new(CLIENTS, 1));
    let listen = |port| host.listen(SocketAddr::from(([0; 4], port)));
    tokio::spawn(echo(listen(SERVER_PORT).await?));
    tokio::spawn(echo(listen(ALIASED_PORT).await?));
    let (tokens, token) = watch::channel(token(&admin, "shop", 600_000).await?);
    let ports = vec![ServedPort {
        service: SERVICE.into(),
        address: address(SERVER_PORT),
        names_address: true,
        has_proxy_protocol: false,
        check: Default::default(),
        metadata: watch::channel(Vec::new()).1,
    }];
    let offer = Offer {
        client: admin.clone(),
        address: address(INBOUND_PORT).to_string(),
        metadata: Vec::new(),
        ports,
        serving: watch::channel(true).1,
        is_ephemeral: false,
        registered: watch::Sender::new(false),
    };
    let agent = Agent {
        servers: vec![shared.servers[0].clone()],
        tls: None,
        token,
        namespace: String::new(),
        zone: "z0".into(),
        upstreams: vec![
            (listen(UPSTREAM_PORT).await?, Destination::Fixed(ALIAS.into())),
            redirected(listen(CAPTURED_ALIAS_PORT).await?, ALIASED_PORT),
            redirected(listen(CAPTURED_OTHER_PORT).await?, SERVER_PORT),
        ],
        inbound: Some((vec![listen(INBOUND_PORT).await?], offer)),
        pod: None,
        drain_timeout: ms(1_000),
        platform: Default::default(),
    };
    tokio::spawn(agent.run(host.clone(), CancellationToken::new()));
    while !echoes(&mut host.connect(address(UPSTREAM_PORT)).await?).await {
        sleep(ms(200)).await;
    }
    shared.phase.send_replace(Phase::Storm);
    Ok((admin, host, tokens))
}

/// Adds an instance without an agent, so that nodes relay all connections of the service.
async fn relay_connections(admin: &Client) -> anyhow::Result<weft_sdk::Registration> {
    let registration = admin.services().instance(SERVICE, &address(ALIASED_PORT).to_string()).register().await?;
    sleep(ms(300)).await;
    Ok(registration)
}

#[test]
fn new_connections_work_while_the_preferred_node_is_down() {
    let faults = [
        Fault::Kill { node: 0, away: ms(4_000) },
        Fault::Pause { node: 0, lasts: ms(15_000) },
        Fault::Stop { node: 0 },
    ];
    for (seed, fault) in (751..).zip(seeds(faults)) {
        run_scenario(
            Plan { enforces_access: true, ..plan(seed, ms(30_000), vec![(ms(0), fault)]) },
            |shared| async move {
                let (_admin, host, _tokens) = start(&shared).await?;
                for attempt in 0..20 {
                    sleep(ms(400)).await;
                    assert!(echoes(&mut host.connect(address(UPSTREAM_PORT)).await?).await, "attempt {attempt}");
                }
                Ok(())
            },
        );
    }
}

#[test]
fn only_a_token_of_the_same_principal_extends_a_connection() {
    const RELAYED_SEED: u64 = 754;
    for seed in [RELAYED_SEED, 755] {
        run_scenario(Plan { enforces_access: true, ..plan(seed, ms(30_000), Vec::new()) }, |shared| async move {
            let (admin, host, tokens) = start(&shared).await?;
            let _relayed = if shared.seed() == RELAYED_SEED { Some(relay_connections(&admin).await?) } else { None };
            for (successor, survives) in [("shop", true), ("other", false)] {
                tokens.send_replace(token(&admin, "shop", 3_000).await?);
                let mut connection = host.connect(address(UPSTREAM_PORT)).await?;
                assert!(echoes(&mut connection).await);
                let mut half_closed = host.connect(address(UPSTREAM_PORT)).await?;
                assert!(echoes(&mut half_closed).await);
                half_closed.io.shutdown().await?;
                tokens.send_replace(token(&admin, successor, 600_000).await?);
                sleep(ms(5_000)).await;
                assert_eq!(echoes(&mut connection).await, survives, "{successor}");
                assert_eq!(half_closed.io.read_u8().await.ok(), survives.then_some(LAST_BYTE), "{successor}");
            }

            let mut connection = host.connect(address(UPSTREAM_PORT)).await?;
            assert!(echoes(&mut connection).await);
            admin.access().revoke("caller", "other").await?;
            sleep(ms(1_000)).await;
            assert!(!echoes(&mut connection).await, "the connection outlived its role");
            Ok(())
        });
    }
}

#[test]
fn a_relayed_connection_ends_if_its_node_stays_silent() {
    const BRIEF_SEED: u64 = 758;
    for (seed, silence_ms) in [(BRIEF_SEED, 2_000), (759, 40_000)] {
        let faults = vec![(ms(1_000), Fault::Pause { node: 0, lasts: ms(silence_ms) })];
        run_scenario(Plan { enforces_access: true, ..plan(seed, ms(60_000), faults) }, |shared| async move {
            let (admin, host, _tokens) = start(&shared).await?;
            let _relayed = relay_connections(&admin).await?;
            let mut connection = host.connect(address(UPSTREAM_PORT)).await?;
            assert!(echoes(&mut connection).await);
            sleep(ms(1_200)).await;
            assert_eq!(timeout(ms(10_000), echoes(&mut connection)).await?, shared.seed() == BRIEF_SEED);
            assert!(echoes(&mut host.connect(address(UPSTREAM_PORT)).await?).await);
            Ok(())
        });
    }
}

fn outage(seed: u64, first_killed: usize) -> Plan {
    let faults = (first_killed..3).map(|node| (ms(3_000), Fault::Kill { node, away: ms(40_000) })).collect();
    Plan { enforces_access: true, ..plan(seed, ms(60_000), faults) }
}

#[test]
fn connections_out_of_the_mesh_need_neither_nodes_nor_a_quorum() {
    run_scenario(outage(756, 0), |shared| async move {
        let (_admin, host, _tokens) = start(&shared).await?;
        sleep(ms(10_000)).await;
        assert!(echoes(&mut host.connect(address(CAPTURED_OTHER_PORT)).await?).await);
        assert!(!echoes(&mut host.connect(address(CAPTURED_ALIAS_PORT)).await?).await, "it bypassed the mesh");
        Ok(())
    });
    run_scenario(outage(757, 1), |shared| async move {
        let (_admin, host, _tokens) = start(&shared).await?;
        sleep(ms(10_000)).await;
        assert!(echoes(&mut host.connect(address(CAPTURED_OTHER_PORT)).await?).await);
        Ok(())
    });
}
