//! Direct connections between two agents, while nodes, paths and permissions come and go.

mod tables;

use std::sync::Mutex;

use tokio::time::Instant;
use weft_agent::Platform;
use weft_common::rng::SeededRng;
use weft_sdk::traffic::GetTrafficRequest;

use super::cable::Cable;
use super::*;
use crate::scenarios::{random, settings};

/// Makes the server send [`FLOOD_BYTES`] bytes.
const FLOOD: u8 = 1;
const FLOOD_BYTES: usize = 4 << 20;
/// Gets no response.
const IGNORED: u8 = 2;

/// A connection as the server has seen it.
#[derive(Clone, Debug, PartialEq)]
struct Visit {
    principal: String,
    is_open: bool,
}

type Visits = Arc<Mutex<Vec<Visit>>>;

/// Reads the header of the PROXY protocol, and then returns each byte.
async fn serve(mut io: Box<dyn weft_host::Io>, visits: Visits) -> std::io::Result<()> {
    let mut start = [0; 14];
    io.read_exact(&mut start).await?;
    let mut header = vec![0; io.read_u16().await?.into()];
    io.read_exact(&mut header).await?;
    // A health check has no addresses.
    let Some(principal) = header.get(15..) else { return Ok(()) };

    let number = visits.lock().unwrap().len();
    visits.lock().unwrap().push(Visit { principal: String::from_utf8_lossy(principal).into(), is_open: true });
    while let Ok(byte) = io.read_u8().await {
        if byte != IGNORED && io.write_all(&vec![byte; if byte == FLOOD { FLOOD_BYTES } else { 1 }]).await.is_err() {
            break;
        }
    }
    visits.lock().unwrap()[number].is_open = false;
    Ok(())
}

struct Site {
    admin: Client,
    host: Arc<dyn Host>,
    servers: Vec<String>,
    visits: Visits,
    /// Stops the server's agent.
    stop: CancellationToken,
    /// Closes the server's own listener.
    stop_server: CancellationToken,
}

/// A workload with its own agent.
struct Caller {
    host: Arc<dyn Host>,
    port: u16,
    cable: Cable,
    tokens: watch::Sender<String>,
}

impl Caller {
    async fn connect(&self) -> std::io::Result<Connection> {
        self.host.connect(address(self.port)).await
    }

    async fn open(&self) -> std::io::Result<Connection> {
        let mut connection = self.connect().await?;
        assert!(echoes(&mut connection).await, "a new connection failed");
        Ok(connection)
    }
}

impl Site {
    async fn start(shared: &WorkloadContext) -> anyhow::Result<Site> {
        let admin = shared.connect_with_retry(1).await;
        let role = |name: &str, allows: Permission, service: &str| Role {
            name: name.into(),
            allows: vec![allows.into()],
            services: vec![service.into()],
            ..Role::default()
        };
        while admin.access().set_role(role("caller", Permission::Call, SERVICE)).await.is_err() {
            sleep(ms(100)).await;
        }
        admin.access().set_role(role("server", Permission::Serve, SERVICE)).await?;
        admin.access().set_role(role("other", Permission::Call, "tcp:other")).await?;
        admin.access().grant("server", "db").await?;
        admin.access().grant("other", "anonymous").await?;

        let host: Arc<dyn Host> = SimHost::new(NodeControl::new(CLIENTS, 1));
        let site = Site {
            admin,
            host,
            servers: shared.servers.clone(),
            visits: Visits::default(),
            stop: Default::default(),
            stop_server: Default::default(),
        };
        site.configure(None).await?;
        site.start_server().await?;
        Ok(site)
    }

    async fn configure(&self, concurrent_max: Option<u32>) -> anyhow::Result<()> {
        let concurrency =
            concurrent_max.map(|concurrent_max| weft_sdk::ConcurrencyLimit { concurrent_max, pending_max: 0 });
        let service = ConfigureServiceRequest {
            service: SERVICE.into(),
            policies: vec![Policy { aliases: vec![ALIAS.into()], concurrency, ..Policy::default() }],
            set_policies: true,
            create: true,
            ..Default::default()
        };
        self.admin.services().update(service).await?;
        Ok(())
    }

    async fn start_server(&self) -> anyhow::Result<()> {
        let mut listener = self.listen(SERVER_PORT).await?;
        let visits = self.visits.clone();
        tokio::spawn(self.stop_server.clone().run_until_cancelled_owned(async move {
            while let Ok(connection) = listener.accept().await {
                tokio::spawn(serve(connection.io, visits.clone()));
            }
        }));
        let token = self.token("db", 3_600_000).await?;
        self.start_server_agent(token, Default::default()).await?.wait_for(|is_registered| *is_registered).await?;
        Ok(())
    }

    async fn start_server_agent(&self, token: String, platform: Platform) -> anyhow::Result<watch::Receiver<bool>> {
        let port = ServedPort {
            service: SERVICE.into(),
            address: address(SERVER_PORT),
            names_address: true,
            has_proxy_protocol: true,
            check: Default::default(),
            metadata: watch::channel(Vec::new()).1,
        };
        let (registered, is_registered) = watch::channel(false);
        let offer = Offer {
            client: self.admin.clone(),
            address: address(INBOUND_PORT).to_string(),
            metadata: Vec::new(),
            ports: vec![port],
            serving: watch::channel(true).1,
            is_ephemeral: false,
            registered,
        };
        let inbound = Some((vec![self.listen(INBOUND_PORT).await?], offer));
        let agent = Agent { inbound, platform, ..self.agent(watch::channel(token).1) };
        tokio::spawn(agent.run(self.host.clone(), self.stop.clone()));
        Ok(is_registered)
    }

    async fn listen(&self, port: u16) -> std::io::Result<Box<dyn Listener>> {
        self.host.listen(SocketAddr::from(([0; 4], port))).await
    }

    async fn token(&self, principal: &str, ttl_ms: u64) -> anyhow::Result<String> {
        Ok(self.admin.access().create_token(principal, Vec::new(), Some(ms(ttl_ms))).await?.text)
    }

    fn agent(&self, token: watch::Receiver<String>) -> Agent {
        Agent {
            servers: self.servers.clone(),
            tls: None,
            token,
            namespace: String::new(),
            zone: "z0".into(),
            upstreams: Vec::new(),
            inbound: None,
            pod: None,
            drain_timeout: ms(25_000),
            platform: Default::default(),
        }
    }

    async fn caller(&self, principal: &str, port: u16) -> anyhow::Result<Caller> {
        let (tokens, token) = watch::channel(self.token(principal, 3_600_000).await?);
        let upstreams = vec![(self.listen(port).await?, Destination::Fixed(ALIAS.into()))];
        let cable = Cable::default();
        tokio::spawn(Agent { upstreams, ..self.agent(token) }.run(cable.of(&self.host), CancellationToken::new()));
        // Covers the start of the last node.
        sleep(ms(5_000)).await;
        Ok(Caller { host: self.host.clone(), port, cable, tokens })
    }

    async fn shop(&self) -> anyhow::Result<Caller> {
        self.admin.access().grant("caller", "shop").await?;
        self.caller("shop", UPSTREAM_PORT).await
    }

    fn node_port(&self) -> u16 {
        self.servers[0].rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a server has a port")
    }

    fn open_at_server(&self) -> usize {
        self.visits.lock().unwrap().iter().filter(|visit| visit.is_open).count()
    }

    /// Returns the open connections in the service's statistics.
    async fn open_in_map(&self) -> anyhow::Result<u32> {
        let report =
            self.admin.traffic().report(GetTrafficRequest { service: SERVICE.into(), ..Default::default() }).await?;
        Ok(report.services.iter().flat_map(|service| &service.callers).map(|caller| caller.open).sum())
    }
}

fn secured(seed: u64, faults: Vec<(u64, Fault)>) -> Plan {
    let faults = faults.into_iter().map(|(at_ms, fault)| (ms(at_ms), fault)).collect();
    Plan { enforces_access: true, ..plan(seed, ms(150_000), faults) }
}

fn all_killed(at_ms: u64, away_ms: u64) -> impl Iterator<Item = (u64, Fault)> {
    (0..3).map(move |node| (at_ms, Fault::Kill { node, away: ms(away_ms) }))
}

async fn keeps_echoing(connection: &mut Connection, seconds: u64) {
    let began = Instant::now();
    while began.elapsed().as_secs() < seconds {
        assert!(echoes(connection).await, "the connection ended after {:?}", began.elapsed());
        sleep(ms(500)).await;
    }
}

#[test]
fn a_connection_outlives_all_nodes_and_stays_supervised() {
    let restarts = (0..3).map(|node| (1_000 + 10_000 * node as u64, Fault::Stop { node }));
    run_scenario(secured(770, restarts.chain(all_killed(32_000, 30_000)).collect()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        let mut connection = shop.open().await?;
        shared.phase.send_replace(Phase::Storm);
        keeps_echoing(&mut connection, 85).await;
        assert_eq!(site.open_in_map().await?, 1);

        site.admin.access().revoke("caller", "shop").await?;
        sleep(ms(1_000)).await;
        assert_eq!((site.open_at_server(), site.open_in_map().await?), (0, 0));
        assert!(!echoes(&mut connection).await);
        Ok(())
    });
}

#[test]
fn connections_that_another_node_admitted_count_towards_the_limit() {
    run_scenario(secured(771, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        site.configure(Some(1)).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        let mut first = shop.open().await?;

        // A new token gets a new control connection.
        shop.tokens.send_replace(site.token("shop", 3_600_000).await?);
        sleep(ms(2_000)).await;
        assert!(!echoes(&mut shop.connect().await?).await, "it passed the limit");
        assert!(echoes(&mut first).await);
        drop(first);
        sleep(ms(1_000)).await;
        shop.open().await?;
        Ok(())
    });
}

#[test]
fn a_workload_that_leaks_connections_leaves_room_for_another() {
    for (seed, key, value) in [(786, "calls.connections_total_max", "16"), (787, "api.connections_max", "16")] {
        run_scenario(Plan { settings: settings(&[(key, value)]), ..secured(seed, Vec::new()) }, |shared| async move {
            let site = Site::start(&shared).await?;
            tokio::spawn(echo(site.listen(ALIASED_PORT).await?));
            let _relayed = relay_connections(&site.admin).await?;
            let shop = site.shop().await?;
            site.admin.access().grant("caller", "bank").await?;
            let bank = site.caller("bank", UPSTREAM_PORT + 4).await?;
            shared.phase.send_replace(Phase::Storm);

            let mut leaked = Vec::new();
            for _ in 0..80 {
                let mut connection = shop.connect().await?;
                if echoes(&mut connection).await {
                    leaked.push(connection);
                }
            }
            assert!((24..48).contains(&leaked.len()), "{}", leaked.len());
            bank.open().await?;
            Ok(())
        });
    }
}

#[test]
fn a_blocked_path_is_relayed_until_it_opens() {
    run_scenario(secured(772, all_killed(60_000, 10_000).collect()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        shop.cable.cut(&[INBOUND_PORT]);
        shop.open().await?;
        let began = Instant::now();
        let mut relayed = shop.open().await?;
        assert!(began.elapsed() < ms(1_000), "the workload waited for the blocked path again");
        keeps_echoing(&mut relayed, 30).await;

        shop.cable.cut(&[]);
        sleep(ms(20_000)).await;
        let mut direct = shop.open().await?;
        keeps_echoing(&mut direct, 30).await;
        assert!(!echoes(&mut relayed).await, "it did not pass through a node");
        assert!(site.visits.lock().unwrap().iter().all(|visit| visit.principal == "shop"));
        Ok(())
    });
}

#[test]
fn a_connection_that_opens_during_an_outage_needs_no_node_afterwards() {
    const FIRST_SEED: u64 = 807;
    const OUTAGES_MS: [u64; 3] = [2_500, 6_000, 17_000];
    for seed in (FIRST_SEED..).take(OUTAGES_MS.len()) {
        run_scenario(secured(seed, all_killed(40_000, 10_000).collect()), |shared| async move {
            let site = Site::start(&shared).await?;
            let shop = site.shop().await?;
            shared.phase.send_replace(Phase::Storm);
            shop.cable.cut(&[INBOUND_PORT, site.node_port()]);
            let mut connection = shop.connect().await?;
            sleep(ms(OUTAGES_MS[(shared.seed() - FIRST_SEED) as usize])).await;
            shop.cable.cut(&[]);
            keeps_echoing(&mut connection, 50).await;
            Ok(())
        });
    }
}

#[test]
fn an_outage_fails_only_a_request_that_the_agent_has_acknowledged() {
    run_scenario(secured(773, all_killed(0, 100_000).collect()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        let mut idle = shop.open().await?;
        let mut busy = shop.open().await?;
        shared.phase.send_replace(Phase::Storm);

        sleep(ms(3_000)).await;
        shop.cable.cut(&[INBOUND_PORT]);
        sleep(ms(14_000)).await;
        shop.cable.cut(&[]);
        keeps_echoing(&mut busy, 10).await;

        // A cut cable blocks writes, which a kernel would buffer.
        busy.io.write_u8(IGNORED).await?;
        sleep(ms(200)).await;
        shop.cable.cut(&[INBOUND_PORT]);
        let began = Instant::now();
        assert!(timeout(ms(30_000), busy.io.read_u8()).await?.is_err());
        assert!(began.elapsed() < ms(25_000), "{:?}", began.elapsed());
        sleep(ms(40_000)).await;
        shop.cable.cut(&[]);
        keeps_echoing(&mut idle, 5).await;
        assert_eq!(site.open_at_server(), 1);
        Ok(())
    });
}

#[test]
fn a_slow_reader_is_not_a_lost_host() {
    run_scenario(secured(774, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let mut connection = site.shop().await?.open().await?;
        shared.phase.send_replace(Phase::Storm);
        connection.io.write_u8(FLOOD).await?;
        sleep(ms(60_000)).await;
        connection.io.read_exact(&mut vec![0; FLOOD_BYTES]).await?;
        assert!(echoes(&mut connection).await);
        Ok(())
    });
}

#[test]
fn the_server_follows_renewals_and_ends_a_revoked_caller_that_is_cut_off() {
    run_scenario(secured(775, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        shop.tokens.send_replace(site.token("shop", 6_000).await?);
        sleep(ms(500)).await;
        let mut connection = shop.open().await?;
        for ttl_ms in [6_000, 6_000, 6_000, 6_000, 3_600_000] {
            shop.tokens.send_replace(site.token("shop", ttl_ms).await?);
            keeps_echoing(&mut connection, 4).await;
        }

        shop.cable.cut(&[site.node_port()]);
        keeps_echoing(&mut connection, 40).await;
        site.admin.access().revoke("caller", "shop").await?;
        sleep(ms(1_000)).await;
        assert!(!echoes(&mut connection).await, "the connection outlived its role");

        site.admin.access().grant("caller", "shop").await?;
        shop.cable.cut(&[]);
        shop.tokens.send_replace(site.token("shop", 8_000).await?);
        sleep(ms(4_000)).await;
        let mut connection = shop.open().await?;
        shop.cable.cut(&[site.node_port()]);
        sleep(ms(16_000)).await;
        assert!(!echoes(&mut connection).await, "the connection outlived its token");
        Ok(())
    });
}

#[test]
fn a_denied_caller_never_gets_a_connection() {
    for seed in seeds([776, 777, 778, 779, 780, 781, 782, 783]) {
        run_scenario(Plan { enforces_access: true, ..random(seed) }, |shared| async move {
            let site = Site::start(&shared).await?;
            let shop = site.shop().await?;
            let rogue = site.caller("rogue", UPSTREAM_PORT + 1).await?;
            let mut first = shop.open().await?;
            shared.phase.send_replace(Phase::Storm);

            let mut rng = SeededRng::new(shared.seed());
            let began = Instant::now();
            while began.elapsed() < ms(40_000) {
                rogue.cable.cut(&[INBOUND_PORT][..rng.below(2) as usize]);
                for caller in [&rogue, &shop] {
                    let mut connection = caller.connect().await?;
                    connection.io.write_u8(7).await?;
                    let _ = timeout(ms(1_000), connection.io.read_u8()).await;
                }
                assert!(echoes(&mut first).await, "a fault of the nodes ended a direct connection");
                sleep(ms(rng.below(500))).await;
            }
            sleep(ms(15_000)).await;
            let visits = site.visits.lock().unwrap();
            assert!(visits.len() > 1 && visits.iter().all(|visit| visit.principal == "shop"), "{visits:?}");
            Ok(())
        });
    }
}

#[test]
fn the_agent_admits_no_connection_without_a_grant() {
    use weft_tunnel::messages::{self, AgentMessage, NodeMessage, PeerHello, agent_message, node_message, peer_hello};
    run_scenario(secured(784, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);

        let mut control = site.host.connect_to(&site.servers[0]).await?.io;
        let request = |destination: &str| weft_tunnel::TunnelRequest {
            destination: destination.into(),
            token: shop.tokens.borrow().clone(),
            agent_id: vec![1; 16].into(),
            ..Default::default()
        };
        weft_tunnel::open(&mut control, &request(weft_tunnel::CONTROL_API)).await?;
        messages::write(&mut control, &AgentMessage { id: 1, kind: Some(agent_message::Kind::Open(request(ALIAS))) })
            .await?;
        let NodeMessage { kind: Some(node_message::Kind::Granted(route)), .. } = messages::read(&mut control).await?
        else {
            panic!("the connection was not granted");
        };

        // The grant outlasts the connection that the agent has opened for it.
        sleep(ms(5_000)).await;
        let roots = Arc::new(weft_tls::roots_in(&route.ca_pem)?);
        let (direct, relayed) = (weft_tunnel::DIRECT_ALPN, weft_tunnel::RELAYED_ALPN);
        for (alpn, secret, is_admitted) in [
            (direct, vec![0; 32].into(), false),
            (direct, Default::default(), false),
            (relayed, route.secret.clone(), false),
            (direct, route.secret.clone(), true),
            (direct, route.secret.clone(), false),
        ] {
            let tls = tokio_rustls::TlsConnector::from(Arc::new(weft_tls::client(&site.host, roots.clone(), &[alpn])?));
            let name = weft_tunnel::agent_tls_name("", SERVICE).try_into()?;
            let mut io = tls.connect(name, site.host.connect(address(INBOUND_PORT)).await?.io).await?;
            messages::write(&mut io, &PeerHello { kind: Some(peer_hello::Kind::Secret(secret)) }).await?;
            let mut connection = Connection { io: Box::new(io), remote: address(INBOUND_PORT) };
            assert_eq!(echoes(&mut connection).await, is_admitted);
        }
        Ok(())
    });
}

#[test]
fn a_stopping_agent_serves_the_only_instance_until_it_exits() {
    run_scenario(secured(785, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        let idle = shop.open().await?;
        site.stop.cancel();
        for _ in 0..15 {
            sleep(ms(1_000)).await;
            shop.open().await?;
        }

        drop(idle);
        sleep(ms(5_000)).await;
        assert!(site.admin.services().describe(SERVICE).await?.instances.is_empty());
        Ok(())
    });
}

#[test]
fn one_failed_connection_through_any_node_marks_a_stopped_server() {
    const FIRST_SEED: u64 = 786;
    for seed in FIRST_SEED..FIRST_SEED + 3 {
        run_scenario(secured(seed, Vec::new()), |shared| async move {
            let site = Site::start(&shared).await?;
            site.admin.access().grant("caller", "shop").await?;
            let token = watch::channel(site.token("shop", 3_600_000).await?).1;
            let upstreams = vec![(site.listen(UPSTREAM_PORT).await?, Destination::Fixed(ALIAS.into()))];
            let agent = Agent { upstreams, zone: format!("z{}", shared.seed() - FIRST_SEED), ..site.agent(token) };
            tokio::spawn(agent.run(site.host.clone(), CancellationToken::new()));
            sleep(ms(5_000)).await;
            shared.phase.send_replace(Phase::Storm);
            assert!(echoes(&mut site.host.connect(address(UPSTREAM_PORT)).await?).await);

            site.stop_server.cancel();
            sleep(ms(1)).await;
            assert!(!echoes(&mut site.host.connect(address(UPSTREAM_PORT)).await?).await);
            // The regular checks need several seconds.
            sleep(ms(700)).await;
            assert!(!site.admin.services().describe(SERVICE).await?.instances[0].healthy);
            Ok(())
        });
    }
}
