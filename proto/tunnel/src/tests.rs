//! Tests of the tunnel's frames.

use futures::FutureExt;
use tokio::io::duplex;
use tokio::sync::watch;
use weft_common::rng::SeededRng;

use super::*;

const GOLDEN: &[u8] =
    b"\xf7WT\x01\0\0\0\x0b\x0a\x01t\x12\x01n\x1a\x03d:1\x01\0\0\x02hi\0\0\0\x03\x0a\x01u\x01\0\0\x01!";

/// Returns the request, the data and the last token.
fn decode(mut input: &[u8]) -> io::Result<(TunnelRequest, Vec<u8>, String)> {
    let decoding = async {
        let request = read_request(&mut input).await?;
        let (mut io, control) = TunnelIo::new(input);
        let mut data = Vec::new();
        io.read_to_end(&mut data).await?;
        Ok((request, data, control.token.borrow().clone()))
    };
    decoding.now_or_never().expect("a slice never blocks")
}

#[test]
fn frames_keep_their_bytes() {
    let request =
        TunnelRequest { token: "t".into(), namespace: "n".into(), destination: "d:1".into(), ..Default::default() };
    assert_eq!(decode(GOLDEN).expect("it is valid"), (request, b"hi!".to_vec(), "u".into()));
    let complete: Vec<usize> = (0..GOLDEN.len()).filter(|length| decode(&GOLDEN[..*length]).is_ok()).collect();
    assert_eq!(complete, [19, 25, 32], "a tunnel can end only between frames");
    for start in [&PREFACE[..], GOLDEN] {
        let oversized = decode(&[start, &header(MESSAGE, REQUEST_BYTES_MAX + 1)].concat());
        assert_eq!(oversized.expect_err("it is rejected").kind(), io::ErrorKind::InvalidData);
    }
}

#[test]
fn descriptions_keep_their_bytes() {
    let request =
        TunnelRequest { agent_id: "i".into(), broker_address: "b".into(), captures: true, ..Default::default() };
    assert_eq!(request.encode_to_vec(), b"\x22\x01i\x2a\x01b\x30\x01");
    let response = TunnelResponse {
        is_tcp_service: true,
        captured_aliases: vec!["a".into()],
        own_ports: [(7, "w".into())].into(),
        ..Default::default()
    };
    assert_eq!(response.encode_to_vec(), b"\x20\x01\x2a\x01a\x32\x05\x08\x07\x12\x01w");
}

#[test]
fn name_aliases_keep_their_bytes() {
    let request = TunnelRequest { name_aliases: vec!["a:1".into()], ..Default::default() };
    let response = TunnelResponse { name_aliases: vec!["a:1".into()], ..Default::default() };
    assert_eq!(request.encode_to_vec(), b"\x3a\x03a:1");
    assert_eq!(response.encode_to_vec(), b"\x3a\x03a:1");
}

#[test]
fn messages_of_pods_keep_their_bytes() {
    use messages::*;
    let announce = agent_message::Kind::Announce(PodAgent { address: "a".into(), ..PodAgent::default() });
    assert_eq!(AgentMessage { id: 1, kind: Some(announce) }.encode_to_vec(), b"\x08\x01\x42\x03\x1a\x01a");
    let instance = Some(AgentInstance { pod_port: 80, ..AgentInstance::default() });
    assert_eq!(GrantRequest { instance, ..GrantRequest::default() }.encode_to_vec(), b"\x2a\x02\x20\x50");
    assert_eq!(TunnelRequest { serves_pod: true, ..TunnelRequest::default() }.encode_to_vec(), b"\x50\x01");
    assert_eq!(pod_tls_name(80), "port-80.agent.weft.invalid");
}

#[test]
fn messages_of_direct_connections_keep_their_bytes() {
    use messages::*;
    let instance = Some(AgentInstance { namespace: "n".into(), service: "s".into(), address: "a".into(), pod_port: 0 });
    let caller = Some(CallerIdentity {
        principal: "p".into(),
        groups: vec!["g".into()],
        token_id: "t".into(),
        until_ms: 1,
        pod: "o".into(),
        address: "a".into(),
    });
    let supervise =
        Supervise { instance: instance.clone(), caller: caller.clone(), token: "k".into(), ..Supervise::default() };
    let route =
        DirectRoute { instance: instance.clone(), ca_pem: "c".into(), secret: "x".into(), dialled_ip: String::new() };
    let captured = CapturedChange {
        added: vec!["a".into()],
        removed: vec!["r".into()],
        continues: true,
        description_hash: 1,
        down: Vec::new(),
    };
    let instance_bytes = &b"\x09\x0a\x01n\x12\x01s\x1a\x01a"[..];
    let caller_bytes = &b"\x11\x0a\x01p\x12\x01g\x1a\x01t\x20\x01\x2a\x01o\x32\x01a"[..];
    let cases: [(Vec<u8>, &[&[u8]]); 7] = [
        (
            AgentMessage { id: 1, kind: Some(agent_message::Kind::Supervise(supervise)) }.encode_to_vec(),
            &[b"\x08\x01\x22\x21\x0a", instance_bytes, b"\x12", caller_bytes, b"\x1a\x01k"],
        ),
        (
            NodeMessage { id: 1, kind: Some(node_message::Kind::Granted(route)) }.encode_to_vec(),
            &[b"\x08\x01\x12\x11\x0a", instance_bytes, b"\x12\x01c\x1a\x01x"],
        ),
        (
            NodeMessage { id: 0, kind: Some(node_message::Kind::Captured(captured)) }.encode_to_vec(),
            &[b"\x3a\x11\x0a\x01a\x12\x01r\x18\x01\x21\x01\0\0\0\0\0\0\0"],
        ),
        (
            GrantRequest { id: 1, caller, caller_id: "i".into(), is_renewal: true, ..GrantRequest::default() }
                .encode_to_vec(),
            &[b"\x08\x01\x12", caller_bytes, b"\x1a\x01i\x20\x01"],
        ),
        (
            GrantResponse { id: 1, secret: "x".into(), failure: "f".into(), connections_max: 2 }.encode_to_vec(),
            &[b"\x08\x01\x12\x01x\x1a\x01f\x20\x02"],
        ),
        (PeerHello { kind: Some(peer_hello::Kind::HeartbeatsOf("i".into())) }.encode_to_vec(), &[b"\x12\x01i"]),
        (
            TunnelRequest { instance, is_heartbeat: true, ..Default::default() }.encode_to_vec(),
            &[b"\x42", instance_bytes, b"\x48\x01"],
        ),
    ];
    for (encoded, golden) in cases {
        assert_eq!(encoded, golden.concat());
    }
    assert_eq!(caller_id(b"")[..4], [0xe3, 0xb0, 0xc4, 0x42]);
}

#[test]
fn fuzz_frames() {
    weft_fuzz::run(&[GOLDEN.to_vec()], |input| {
        if let Ok((_, data, token)) = decode(input) {
            assert!(input.starts_with(&PREFACE) && data.len() + token.len() < input.len());
        }
    });
}

#[tokio::test]
async fn renewals_and_fragments_change_no_byte() {
    for seed in 0..30 {
        let mut rng = SeededRng::new(seed);
        let data: Vec<u8> = (0..=rng.below(5_000)).map(|_| rng.below(256) as u8).collect();
        let (mut workload, inner) = duplex(1 + rng.below(900) as usize);
        let (outer, node) = duplex(1 + rng.below(70) as usize);
        let (updates, update) = watch::channel(TunnelRequest::default());
        let (mut node, control) = TunnelIo::new(node);
        let client = async {
            for chunk in data.chunks(700) {
                updates.send_modify(|update| update.token = "t".repeat(rng.below(300) as usize));
                workload.write_all(chunk).await?;
            }
            workload.shutdown().await?;
            let mut echo = Vec::new();
            workload.read_to_end(&mut echo).await.map(|_| echo)
        };
        let server = async {
            let mut received = Vec::new();
            node.read_to_end(&mut received).await?;
            node.write_all(&received).await?;
            node.shutdown().await
        };
        let (echo, ..) = tokio::try_join!(client, server, relay_to_node(inner, outer, update)).expect("no failure");
        assert_eq!((echo, &*control.token.borrow()), (data, &updates.borrow().token), "seed {seed}");
    }
}

#[test]
fn tables_and_saved_states_keep_their_bytes() {
    use weft_proto::internal::v1 as wire;
    let version = Some(wire::TableVersion { cluster_id: 1, term: 2, index: 3 });
    let network = Some(wire::NetworkRule { denied_classes: vec!["c".into()], admits_hosts: true });
    let rule = wire::PortRule {
        is_unrestricted: true,
        tokens: vec!["t".into()],
        admits_everyone: true,
        principals: vec!["p".into()],
        groups: vec!["g".into()],
        admits_pods: true,
        network,
        pod_port: 80,
        ips: vec!["i".into()],
        is_unready: true,
    };
    let endpoint = wire::TableEndpoint {
        address: "a".into(),
        pod_port: 80,
        fingerprint: "f".into(),
        weight: 2,
        state: 2,
        is_unready: true,
    };
    let service = wire::TableService { balance: 2, is_sticky: true, prefers_node: true };
    let identity = wire::IssuedIdentity {
        caller: None,
        fingerprint: "f".into(),
        caller_id: "c".into(),
        expires_ms: 4,
        pod: "p".into(),
    };
    let signed = wire::SignedIdentity {
        identity: identity.encode_to_vec().into(),
        signature: "s".into(),
        scheme: 5,
        chain: vec!["c".into()],
    };
    let values = [rule.encode_to_vec(), endpoint.encode_to_vec(), service.encode_to_vec(), signed.encode_to_vec()];
    let put = values.into_iter().enumerate().map(|(key, value)| (key.to_string(), value.into())).collect();
    let state = wire::AgentState {
        ca_pem: "a".into(),
        ca_key_pem: "k".into(),
        owner: "o".into(),
        agent_id: "i".into(),
        description: Some(TunnelResponse { has_table: true, ..TunnelResponse::default() }),
        captured: Some(wire::CapturedChange::default()),
        table: Some(wire::TableChange {
            removed: vec!["r".into()],
            put,
            continues: true,
            version,
            is_isolated: true,
            unreachable_nodes: [("n".into(), "a".into())].into(),
            applied: None,
        }),
    };
    let request =
        TunnelRequest { fingerprint: "f".into(), accepts_isolated: version, is_draining: true, ..Default::default() };
    let hello = wire::IdentifiedRequest {
        identity: Some(signed),
        instance: None,
        dialled_ip: "d".into(),
        is_probe: true,
        is_dialled: true,
    };
    weft_fuzz::golden(
        "agent-tables",
        &[state.encode_to_vec(), request.encode_to_vec(), hello.encode_to_vec()].concat(),
    );
}
