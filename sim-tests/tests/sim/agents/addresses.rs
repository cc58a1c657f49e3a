//! Connections to the addresses of a service's members, from their own namespace and from another.

use std::collections::BTreeSet;

use tokio::io::{AsyncBufReadExt, BufReader};
use weft_cluster_registry::registry::ADDRESSES_KEY;
use weft_sdk::Balance;

use super::*;

const NAMESPACE: &str = "data";
const TCP: &str = "tcp:members";
const HTTP: &str = "http:members";
/// Member `n` listens on this port plus `n`.
const MEMBER_PORT: u16 = 9100;
const MEMBERS: u8 = 3;
/// The number of a server that is outside the mesh.
const OUTSIDER: u8 = 9;
/// The port of an alias whose name resolves to the clients' host. Nothing listens there.
const NAMED_PORT: u16 = 9110;

fn member(number: u8) -> SocketAddr {
    address(MEMBER_PORT + u16::from(number))
}

/// An address that the members claim, although it belongs to another host.
fn foreign(shared: &WorkloadContext) -> SocketAddr {
    let (node, _) = shared.servers[0].rsplit_once(':').expect("a server has a port");
    SocketAddr::new(turmoil::lookup(node), MEMBER_PORT)
}

/// Responds to each HTTP request with the header `server: NUMBER`.
async fn serve(mut listener: Box<dyn Listener>, number: u8) {
    while let Ok(connection) = listener.accept().await {
        tokio::spawn(async move {
            let mut lines = BufReader::new(connection.io).lines();
            while let Some(line) = lines.next_line().await? {
                if line.is_empty() {
                    let response = format!("HTTP/1.1 200 OK\r\nserver: {number}\r\ncontent-length: 0\r\n\r\n");
                    lines.get_mut().write_all(response.as_bytes()).await?;
                }
            }
            std::io::Result::Ok(())
        });
    }
}

/// Returns the number of the server that responds on a connection.
async fn responder(connection: &mut Connection) -> Option<u8> {
    connection.io.write_all(b"GET / HTTP/1.1\r\nhost: members\r\n\r\n").await.ok()?;
    let mut lines = BufReader::new(&mut connection.io).lines();
    loop {
        let line = lines.next_line().await.ok()??;
        if line.is_empty() {
            return None;
        }
        if let Some(number) = line.strip_prefix("server: ") {
            return number.parse().ok();
        }
    }
}

struct Members {
    admin: Client,
    host: Arc<dyn Host>,
    servers: Vec<String>,
    token: watch::Receiver<String>,
    service: &'static str,
    last_port: u16,
}

impl Members {
    /// Starts the outsider and the members. The last member has an agent's address that only a probe can verify.
    async fn start(shared: &WorkloadContext, service: &'static str) -> anyhow::Result<Members> {
        let admin = shared.connect_with_retry(1).await.in_namespace(NAMESPACE);
        let allows = vec![Permission::Call.into(), Permission::Serve.into()];
        let role = Role { name: "caller".into(), allows, namespaces: vec!["*".into()], ..Role::default() };
        while admin.access().set_role(role.clone()).await.is_err() {
            sleep(ms(100)).await;
        }
        let token = watch::channel(token(&admin, "shop", 600_000).await?).1;
        let host = SimHost::new(NodeControl::new(CLIENTS, 1));
        let mut members = Members { admin, host, servers: shared.servers.clone(), token, service, last_port: 9200 };

        tokio::spawn(serve(members.listen_on(member(OUTSIDER).port()).await?, OUTSIDER));
        for number in 0..MEMBERS {
            tokio::spawn(serve(members.listen_on(member(number).port()).await?, number));
            let (listener, inbound) = members.listen().await?;
            let port = ServedPort {
                service: service.into(),
                address: member(number),
                names_address: true,
                has_proxy_protocol: false,
                check: Default::default(),
                metadata: watch::channel(vec![(
                    ADDRESSES_KEY.into(),
                    format!("{} {}", member(number), foreign(shared)),
                )])
                .1,
            };
            let is_named = number == MEMBERS - 1;
            let (registered, mut is_registered) = watch::channel(false);
            let offer = Offer {
                client: members.admin.clone(),
                address: if is_named { format!("{CLIENTS}:{}", inbound.port()) } else { inbound.to_string() },
                metadata: Vec::new(),
                ports: vec![port],
                serving: watch::channel(true).1,
                is_ephemeral: false,
                registered,
            };
            let agent = Agent { inbound: Some((vec![listener], offer)), ..members.agent(NAMESPACE) };
            tokio::spawn(agent.run(members.host.clone(), CancellationToken::new()));
            is_registered.wait_for(|is_registered| *is_registered).await?;
        }
        sleep(ms(1_000)).await;
        Ok(members)
    }

    async fn listen_on(&self, port: u16) -> std::io::Result<Box<dyn Listener>> {
        self.host.listen(SocketAddr::from(([0; 4], port))).await
    }

    async fn listen(&mut self) -> std::io::Result<(Box<dyn Listener>, SocketAddr)> {
        self.last_port += 1;
        Ok((self.listen_on(self.last_port).await?, address(self.last_port)))
    }

    fn agent(&self, namespace: &str) -> Agent {
        Agent {
            servers: self.servers.clone(),
            tls: None,
            token: self.token.clone(),
            namespace: namespace.into(),
            zone: String::new(),
            upstreams: Vec::new(),
            inbound: None,
            pod: None,
            drain_timeout: ms(1_000),
            platform: Default::default(),
        }
    }

    async fn configure(&self, balance: Balance, aliases: Vec<String>) -> anyhow::Result<()> {
        let request = ConfigureServiceRequest {
            namespace: NAMESPACE.into(),
            service: self.service.into(),
            balance: balance.into(),
            policies: vec![Policy { aliases, ..Policy::default() }],
            set_policies: true,
            ..Default::default()
        };
        self.admin.services().update(request).await?;
        sleep(ms(1_000)).await;
        Ok(())
    }

    /// Starts a caller's agent. Returns an address whose connections it takes for redirected ones to `original`.
    async fn capture(&mut self, namespace: &str, original: SocketAddr) -> std::io::Result<SocketAddr> {
        let (socket, address) = self.listen().await?;
        let listener: Box<dyn Listener> = Box::new(RedirectedListener { socket, original });
        let agent = Agent { upstreams: vec![(listener, Destination::Original)], ..self.agent(namespace) };
        tokio::spawn(agent.run(self.host.clone(), CancellationToken::new()));
        Ok(address)
    }

    /// Returns the servers that respond on `count` connections, which are all open at the same time.
    async fn responders(&self, captured: SocketAddr, count: usize) -> std::io::Result<Vec<u8>> {
        let mut connections = Vec::new();
        let mut numbers = BTreeSet::new();
        for _ in 0..count {
            let mut connection = self.host.connect(captured).await?;
            numbers.extend(responder(&mut connection).await);
            connections.push(connection);
        }
        Ok(Vec::from_iter(numbers))
    }

    async fn reached_at(&mut self, namespace: &str, original: SocketAddr) -> std::io::Result<Vec<u8>> {
        let captured = self.capture(namespace, original).await?;
        self.responders(captured, 9).await
    }
}

fn secured(seed: u64) -> Plan {
    Plan { enforces_access: true, ..plan(seed, ms(60_000), Vec::new()) }
}

#[test]
fn an_address_leads_to_its_instance_from_any_namespace_if_a_role_permits() {
    const TCP_SEED: u64 = 760;
    for seed in [TCP_SEED, 761] {
        run_scenario(secured(seed), |shared| async move {
            let service = if shared.seed() == TCP_SEED { TCP } else { HTTP };
            let mut members = Members::start(&shared, service).await?;
            shared.phase.send_replace(Phase::Storm);
            for number in 0..MEMBERS {
                assert_eq!(members.reached_at("shop", member(number)).await?, [number]);
            }

            let allows = vec![Permission::Call.into()];
            let role = Role { name: "caller".into(), allows, namespaces: vec!["shop".into()], ..Role::default() };
            members.admin.access().set_role(role).await?;
            sleep(ms(1_000)).await;
            for number in 0..MEMBERS {
                assert!(members.reached_at("shop", member(number)).await?.is_empty(), "{number} skipped the roles");
            }
            assert_eq!(members.reached_at("shop", member(OUTSIDER)).await?, [OUTSIDER]);
            Ok(())
        });
    }
}

#[test]
fn an_unverified_address_attracts_no_connection() {
    run_scenario(secured(762), |shared| async move {
        let mut members = Members::start(&shared, TCP).await?;
        shared.phase.send_replace(Phase::Storm);
        let without_agent = members.admin.services().instance("tcp:rival", &member(0).to_string());
        let _registration = without_agent.metadata(ADDRESSES_KEY, member(OUTSIDER).to_string()).register().await?;
        sleep(ms(1_000)).await;

        assert_eq!(members.reached_at("shop", member(OUTSIDER)).await?, [OUTSIDER]);
        assert!(members.reached_at("shop", foreign(&shared)).await?.is_empty());
        Ok(())
    });
}

#[test]
fn an_alias_balances_unless_it_is_an_address_of_a_tcp_instance() {
    const TCP_SEED: u64 = 763;
    for seed in [TCP_SEED, 764] {
        run_scenario(secured(seed), |shared| async move {
            let (service, at_first_member) = match shared.seed() {
                TCP_SEED => (TCP, vec![0]),
                _ => (HTTP, vec![0, 1, 2]),
            };
            let mut members = Members::start(&shared, service).await?;
            shared.phase.send_replace(Phase::Storm);
            let aliases = vec![member(0).to_string(), format!("{CLIENTS}:{NAMED_PORT}")];
            members.configure(Balance::RoundRobin, aliases).await?;

            assert_eq!(members.reached_at(NAMESPACE, member(0)).await?, at_first_member);
            assert_eq!(members.reached_at(NAMESPACE, address(NAMED_PORT)).await?, [0, 1, 2]);
            assert!(members.reached_at("shop", address(NAMED_PORT)).await?.is_empty());
            Ok(())
        });
    }
}

#[test]
fn keyed_balancing_keeps_all_connections_of_an_agent_at_one_instance() {
    run_scenario(secured(765), |shared| async move {
        let mut members = Members::start(&shared, TCP).await?;
        shared.phase.send_replace(Phase::Storm);
        members.configure(Balance::Keyed, vec![address(NAMED_PORT).to_string()]).await?;

        let mut chosen = BTreeSet::new();
        for _ in 0..6 {
            let captured = members.capture(NAMESPACE, address(NAMED_PORT)).await?;
            let reached = members.responders(captured, 30).await?;
            assert_eq!(reached.len(), 1, "{reached:?}");
            chosen.extend(reached);
        }
        assert!(chosen.len() > 1, "all agents have the same instance");
        Ok(())
    });
}

#[test]
fn an_address_leads_to_its_tcp_instance_while_no_node_responds() {
    const TCP_SEED: u64 = 766;
    for seed in [TCP_SEED, 767] {
        run_scenario(outage(seed, 0), |shared| async move {
            let is_tcp = shared.seed() == TCP_SEED;
            let mut members = Members::start(&shared, if is_tcp { TCP } else { HTTP }).await?;
            let mut captured = Vec::new();
            for number in [0, MEMBERS - 1] {
                captured.push((number, members.capture("shop", member(number)).await?));
            }
            // Covers the start of the last node.
            sleep(ms(5_000)).await;
            shared.phase.send_replace(Phase::Storm);

            sleep(ms(10_000)).await;
            for (number, captured) in captured {
                // An HTTP service needs a node, and must not be dialled in plaintext instead.
                assert_eq!(members.responders(captured, 1).await?, Vec::from_iter(is_tcp.then_some(number)));
            }
            Ok(())
        });
    }
}

#[test]
fn one_node_of_three_calls_the_instances_of_the_others() {
    for seed in 794..797 {
        let killed = (0..3).filter(|node| *node != seed as usize % 3);
        let faults = killed.map(|node| (ms(0), Fault::Kill { node, away: ms(50_000) })).collect();
        run_scenario(Plan { enforces_access: true, ..plan(seed, ms(60_000), faults) }, |shared| async move {
            let mut members = Members::start(&shared, HTTP).await?;
            members.configure(Balance::RoundRobin, vec![address(NAMED_PORT).to_string()]).await?;
            let captured = members.capture(NAMESPACE, address(NAMED_PORT)).await?;
            sleep(ms(1_000)).await;
            shared.phase.send_replace(Phase::Storm);
            sleep(ms(20_000)).await;
            assert_eq!(members.responders(captured, 9).await?, [0, 1, 2]);
            Ok(())
        });
    }
}
