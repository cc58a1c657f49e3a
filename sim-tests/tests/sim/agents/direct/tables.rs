//! New connections that the agents' tables admit, with and without nodes.

use super::*;

#[derive(Default)]
struct MemoryState(Mutex<Vec<u8>>);

impl weft_agent::StateStore for MemoryState {
    fn load(&self) -> std::io::Result<Vec<u8>> {
        Ok(self.0.lock().unwrap().clone())
    }

    fn save(&self, bytes: &[u8]) -> std::io::Result<()> {
        *self.0.lock().unwrap() = bytes.to_vec();
        Ok(())
    }
}

#[test]
fn workloads_connect_by_the_last_roles_while_no_node_runs() {
    run_scenario(secured(790, all_killed(0, 90_000).collect()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        site.admin.access().grant("caller", "former").await?;
        let former = site.caller("former", UPSTREAM_PORT + 1).await?;
        former.open().await?;
        // It keeps a table that permits the call.
        former.cable.cut(&[site.node_port()]);
        site.admin.access().revoke("caller", "former").await?;
        sleep(ms(1_000)).await;
        shared.phase.send_replace(Phase::Storm);

        sleep(ms(2_000)).await;
        let mut connections = Vec::new();
        for _ in 0..3 {
            let began = Instant::now();
            connections.push(shop.open().await?);
            assert!(began.elapsed() < ms(1_000), "it waited for a node");
            assert!(!echoes(&mut former.connect().await?).await, "a revoked caller was admitted");
        }

        while site.open_in_map().await.ok() != Some(3) {
            sleep(ms(1_000)).await;
        }
        keeps_echoing(&mut connections[0], 15).await;
        site.admin.access().revoke("caller", "shop").await?;
        sleep(ms(1_000)).await;
        assert_eq!(site.open_at_server(), 0);
        Ok(())
    });
}

#[test]
fn a_limit_applies_while_the_caller_changes_nodes() {
    run_scenario(secured(796, vec![(1_000, Fault::Kill { node: 0, away: ms(20_000) })]), |shared| async move {
        let site = Site::start(&shared).await?;
        site.configure(Some(1)).await?;
        let shop = site.shop().await?;
        let _first = shop.open().await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(900)).await;
        let mut others = Vec::new();
        for _ in 0..20 {
            others.push(shop.connect().await?);
            sleep(ms(20)).await;
        }
        let admitted = futures::future::join_all(others.iter_mut().map(echoes)).await;
        // The limit is per node, and only one of the two survivors counts the first connection.
        assert!(admitted.iter().filter(|is_admitted| **is_admitted).count() <= 1, "{admitted:?}");
        Ok(())
    });
}

/// The address that the workloads dial has a server without an agent, which no connection may reach.
#[test]
fn a_member_never_gets_plaintext_through_faults_and_restarts() {
    for seed in seeds([797, 798, 799, 800, 801, 802, 803, 804]) {
        run_scenario(Plan { enforces_access: true, ..random(seed) }, |shared| async move {
            let site = Site::start(&shared).await?;
            let policies = vec![Policy { aliases: vec![address(ALIASED_PORT).to_string()], ..Policy::default() }];
            let update =
                ConfigureServiceRequest { service: SERVICE.into(), policies, set_policies: true, ..Default::default() };
            site.admin.services().update(update).await?;
            site.admin.access().grant("caller", "shop").await?;
            let mut unprotected = site.listen(ALIASED_PORT).await?;
            let tokens = [site.token("shop", 3_600_000).await?, site.token("rogue", 3_600_000).await?];
            sleep(ms(5_000)).await;
            shared.phase.send_replace(Phase::Storm);

            let mut rng = SeededRng::new(shared.seed());
            let mut states = [(); 2].map(|()| Arc::<MemoryState>::default());
            let began = Instant::now();
            while began.elapsed() < ms(60_000) {
                let index = rng.below(2) as usize;
                if rng.below(4) == 0 {
                    states[index] = Arc::default();
                }
                let (cable, stop) = (Cable::default(), CancellationToken::new());
                let agent = Agent {
                    upstreams: vec![redirected(site.listen(CAPTURED_ALIAS_PORT).await?, ALIASED_PORT)],
                    platform: Platform { state: Some(states[index].clone()), ..Default::default() },
                    drain_timeout: ms(100),
                    ..site.agent(watch::channel(tokens[index].clone()).1)
                };
                let running = tokio::spawn(agent.run(cable.of(&site.host), stop.clone()));
                for _ in 0..4 {
                    cable.cut(&[site.node_port(), INBOUND_PORT][..rng.below(5).saturating_sub(2) as usize]);
                    let mut connection = site.host.connect(address(CAPTURED_ALIAS_PORT)).await?;
                    connection.io.write_u8(7).await?;
                    let _ = timeout(ms(rng.below(7_000)), connection.io.read_u8()).await;
                }
                stop.cancel();
                running.await??;
            }

            assert!(timeout(ms(100), unprotected.accept()).await.is_err(), "a connection has left the mesh");
            let visits = site.visits.lock().unwrap();
            assert!(!visits.is_empty() && visits.iter().all(|visit| visit.principal == "shop"), "{visits:?}");
            Ok(())
        });
    }
}

#[test]
fn clients_that_only_write_lose_nothing_while_the_network_is_down() {
    run_scenario(secured(806, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        site.stop_server.cancel();
        sleep(ms(1)).await;
        let mut listener = site.listen(SERVER_PORT).await?;
        let (sender, mut messages) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(mut connection) = listener.accept().await {
                let sender = sender.clone();
                tokio::spawn(async move {
                    let mut received = Vec::new();
                    let _ = connection.io.read_to_end(&mut received).await;
                    if let Some(message) = received.rsplit(|byte| *byte == b'<').next().filter(|it| it.ends_with(b">"))
                    {
                        sender.send(String::from_utf8_lossy(message).into_owned()).unwrap();
                    }
                });
            }
        });
        shared.phase.send_replace(Phase::Storm);
        let mut stream = shop.connect().await?;
        stream.io.write_all(b"<before, ").await?;
        sleep(ms(3_000)).await;

        shop.cable.cut(&[INBOUND_PORT, site.node_port()]);
        stream.io.write_all(b"during, ").await?;
        let mut single = shop.connect().await?;
        single.io.write_all(b"<single>").await?;
        single.io.shutdown().await?;
        sleep(ms(45_000)).await;
        shop.cable.cut(&[]);
        stream.io.write_all(b"after>").await?;
        stream.io.shutdown().await?;

        sleep(ms(30_000)).await;
        let mut received = Vec::from_iter(std::iter::from_fn(|| messages.try_recv().ok()));
        received.sort();
        assert_eq!(received, ["before, during, after>", "single>"]);
        Ok(())
    });
}

#[test]
fn a_node_that_has_missed_a_revocation_relays_nothing() {
    let mut faults = vec![(0, Fault::Partition { side: vec![2], clients: false, lasts: ms(80_000) })];
    faults.extend(all_killed(35_000, 40_000).take(2));
    run_scenario(secured(795, faults), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(25_000)).await;
        shop.open().await?;
        site.admin.access().revoke("caller", "shop").await?;
        sleep(ms(15_000)).await;
        for _ in 0..3 {
            assert!(!echoes(&mut shop.connect().await?).await, "a revoked caller was admitted");
        }
        Ok(())
    });
}

#[test]
fn a_connection_is_counted_once_although_no_node_admits_it() {
    run_scenario(secured(791, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        let _open = shop.open().await?;
        shop.open().await?;
        // A new token gets a new control connection, which takes over the open one.
        shop.tokens.send_replace(site.token("shop", 3_600_000).await?);
        sleep(ms(3_000)).await;
        let report =
            site.admin.traffic().report(GetTrafficRequest { service: SERVICE.into(), ..Default::default() }).await?;
        let callers = Vec::from_iter(
            report.services[0].callers.iter().map(|it| (&*it.name, it.stats.unwrap_or_default().calls, it.open)),
        );
        assert_eq!(callers, [("shop", 2, 1)]);
        Ok(())
    });
}

#[test]
fn a_service_that_was_called_only_without_nodes_appears_in_the_map() {
    run_scenario(secured(805, all_killed(0, 10_000).collect()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(2_000)).await;
        shop.open().await?;
        sleep(ms(30_000)).await;
        let report =
            site.admin.traffic().report(GetTrafficRequest { service: SERVICE.into(), ..Default::default() }).await?;
        assert_eq!(Vec::from_iter(report.services.iter().flat_map(|it| &it.callers).map(|it| &*it.name)), ["shop"]);
        Ok(())
    });
}

#[test]
fn agents_restart_while_no_node_runs() {
    run_scenario(secured(792, all_killed(0, 140_000).collect()), |shared| async move {
        let mut site = Site::start(&shared).await?;
        site.admin.access().grant("caller", "shop").await?;
        let tokens = [site.token("db", 3_600_000).await?, site.token("shop", 3_600_000).await?];
        let states = [(); 2].map(|()| Arc::<MemoryState>::default());
        for is_outage in [false, true] {
            site.stop.cancel();
            sleep(ms(30_000)).await;
            site.stop = CancellationToken::new();
            let [server, caller] = states.clone().map(|state| Platform { state: Some(state), ..Default::default() });
            site.start_server_agent(tokens[0].clone(), server).await?;
            let upstreams = vec![(site.listen(UPSTREAM_PORT).await?, Destination::Fixed(ALIAS.into()))];
            let agent = Agent { upstreams, platform: caller, ..site.agent(watch::channel(tokens[1].clone()).1) };
            tokio::spawn(agent.run(site.host.clone(), site.stop.clone()));
            sleep(ms(5_000)).await;
            assert!(echoes(&mut site.host.connect(address(UPSTREAM_PORT)).await?).await, "outage: {is_outage}");
            if !is_outage {
                shared.phase.send_replace(Phase::Storm);
                sleep(ms(1_000)).await;
            }
        }
        Ok(())
    });
}

#[test]
fn replacing_an_agent_ends_no_connection() {
    run_scenario(secured(807, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        site.stop.cancel();
        sleep(ms(5_000)).await;
        let first = Site { stop: CancellationToken::new(), ..site };
        let (token, state) = (first.token("db", 3_600_000).await?, Arc::<MemoryState>::default());
        let successor = CancellationToken::new();
        let platform = || Platform { state: Some(state.clone()), ..Default::default() };
        first.start_server_agent(token.clone(), Platform { successor: successor.clone(), ..platform() }).await?;
        let shop = first.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        let mut old = shop.open().await?;
        keeps_echoing(&mut old, 5).await;

        first.stop.cancel();
        successor.cancel();
        sleep(ms(20)).await;
        let second = Site { stop: CancellationToken::new(), ..first };
        second.start_server_agent(token, platform()).await?;
        let mut new = shop.open().await?;
        tokio::join!(keeps_echoing(&mut old, 60), keeps_echoing(&mut new, 60));

        second.admin.access().revoke("caller", "shop").await?;
        sleep(ms(1_000)).await;
        assert_eq!(second.open_at_server(), 0);
        Ok(())
    });
}

#[test]
fn a_copied_identity_admits_no_other_agent() {
    use weft_tunnel::messages::{self, AgentInstance, IdentifiedRequest, NodeMessage, PeerHello, PeerVerdict};
    run_scenario(secured(793, Vec::new()), |shared| async move {
        let site = Site::start(&shared).await?;
        let shop = site.shop().await?;
        shared.phase.send_replace(Phase::Storm);
        let [own, other] = [(); 2].map(|()| {
            let authority = weft_tls::Authority::create(&*site.host, "agent").expect("a valid name");
            (authority.issued().cert_pem, authority.issue(&*site.host, "agent", &[], &[]).expect("a valid name"))
        });

        let mut control = site.host.connect_to(&site.servers[0]).await?.io;
        let request = weft_tunnel::TunnelRequest {
            destination: weft_tunnel::CONTROL_API.into(),
            token: shop.tokens.borrow().clone(),
            fingerprint: weft_tls::self_issued::fingerprint(&own.0).expect("a certificate").to_vec().into(),
            ..Default::default()
        };
        weft_tunnel::open(&mut control, &request).await?;
        let NodeMessage { kind: Some(messages::node_message::Kind::Table(table)), .. } =
            messages::read(&mut control).await?
        else {
            panic!("the node sent no table");
        };
        let signed: messages::SignedIdentity = prost::Message::decode(table.put["identity"].clone())?;
        let extended =
            messages::SignedIdentity { identity: [&signed.identity[..], b"\x2a\0"].concat().into(), ..signed.clone() };

        for ((ca_pem, certificate), identity, dialled_ip, is_admitted) in [
            (&own, &signed, "", true),
            (&other, &signed, "", false),
            (&own, &extended, "", false),
            (&own, &signed, "192.0.2.1", false),
        ] {
            let (tls, _) =
                weft_tls::self_issued::configs(&site.host, ca_pem, certificate, weft_tunnel::IDENTIFIED_ALPN)?;
            let socket = site.host.connect(address(INBOUND_PORT)).await?.io;
            let mut io = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect("any".try_into()?, socket).await?;
            let instance = AgentInstance {
                namespace: "default".into(),
                service: SERVICE.into(),
                address: address(INBOUND_PORT).to_string(),
                pod_port: 0,
            };
            let request = IdentifiedRequest {
                identity: Some(identity.clone()),
                instance: Some(instance),
                dialled_ip: dialled_ip.into(),
                ..Default::default()
            };
            messages::write(&mut io, &PeerHello { kind: Some(messages::peer_hello::Kind::Identified(request)) })
                .await?;
            let PeerVerdict { refusal } = messages::read(&mut io).await?;
            assert_eq!(refusal.is_empty(), is_admitted, "{refusal}");
        }
        Ok(())
    });
}
