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
                is_probe: false,
            };
            messages::write(&mut io, &PeerHello { kind: Some(messages::peer_hello::Kind::Identified(request)) })
                .await?;
            let PeerVerdict { refusal } = messages::read(&mut io).await?;
            assert_eq!(refusal.is_empty(), is_admitted, "{refusal}");
        }
        Ok(())
    });
}
