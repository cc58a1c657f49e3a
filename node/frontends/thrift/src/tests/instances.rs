//! Tests of connections to instances, in virtual time.

use tokio::time::{Instant, sleep};
use weft_mesh::testing::address;
use weft_net::endpoint::testing::acceptor;
use weft_proto::v1::Balance;
use weft_tls::Authority;

use super::*;

async fn home_with_lasting_connections(ports: &[u16]) -> (Arc<MemoryNet>, MeshTestNode<ThriftPool>) {
    home_with(ports, CallsConfig { thrift_idle_timeout: Duration::from_secs(300), ..CallsConfig::default() }).await
}

#[tokio::test(start_paused = true)]
async fn calls_go_elsewhere_within_100_ms_when_an_instance_dies() {
    let (net, node) = home(&[80, 81]).await;
    let relay = net.relay(80, 90);
    let dying = serve(&net, 90, Transport::Framed);
    let other = serve(&net, 81, Transport::Framed);
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    for _ in 0..4 {
        assert_eq!(client.invoke("echo", TEA).await, Ok(()));
    }
    assert_eq!((dying.lock().len(), other.lock().len()), (2, 2));
    let died = Instant::now();
    drop(relay);
    for _ in 0..10 {
        sleep(Duration::from_millis(1)).await;
        assert_eq!(client.invoke("echo", TEA).await, Ok(()));
    }
    assert!(other.lock().len() == 12 && died.elapsed() < Duration::from_millis(100), "{:?}", died.elapsed());
    assert_eq!(node.failed.lock().len(), 1, "the dead instance is tried once and reported at once");
}

#[tokio::test(start_paused = true)]
async fn connections_that_have_gone_silent_cost_one_call() {
    let (net, node) = home_with_lasting_connections(&[80]).await;
    let relay = net.relay(80, 90);
    let _called = serve(&net, 90, Transport::Framed);
    let frontend = frontend(&node, ThriftConfig { call_timeout: Duration::from_secs(1), ..ThriftConfig::default() });
    let mut clients = [(); 3].map(|()| Client::connect(&frontend, Transport::Framed));
    futures::future::join_all(clients.iter_mut().map(|client| client.invoke("echo", TEA))).await;
    assert_eq!(node.calls.metrics().connects.get(), 3);
    relay.send_replace(());
    assert!(clients[0].invoke("echo", TEA).await.is_err_and(|error| error.starts_with("DEADLINE: ")));
    assert_eq!(clients[0].invoke("echo", TEA).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn calls_follow_the_name_of_their_instance() {
    let (net, node) = home_with_lasting_connections(&[]).await;
    instances(&node, &[InstanceRecord { address: "echo.example:1".into(), ..record(1, node.id(), 80) }]);
    let [old, new] = [80, 81].map(|port| serve(&net, port, Transport::Framed));
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    net.name("echo.example:1", &[80]);
    for _ in 0..4 {
        assert_eq!(client.invoke("echo", TEA).await, Ok(()));
        net.name("echo.example:1", &[81]);
        sleep(CallsConfig::default().resolve_interval * 2 / 5).await;
    }
    assert_eq!((old.lock().len(), new.lock().len()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn calls_with_the_same_key_in_theader_go_to_the_same_instance() {
    let ports = [80, 81, 82, 83];
    let (net, node) = home(&ports).await;
    node.configure(|service| service.balance = Balance::Keyed.into());
    let called = ports.map(|port| serve(&net, port, Transport::Framed));
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Header);
    let mut chosen = std::collections::BTreeSet::new();
    for key in 0..12 {
        let info = vec![("weft-key".into(), key.to_string().into())];
        let envelope = Envelope::Header(Header { info, ..Header::default() });
        for _ in 0..5 {
            client.send(&envelope.wrap(call(Protocol::Binary, "echo", 1, TEA))).await;
            assert_eq!(client.outcome().await, Ok(()));
        }
        let counts = called.each_ref().map(|called| std::mem::take(&mut *called.lock()).len());
        chosen
            .insert(counts.iter().position(|count| *count == 5).expect("one instance received all calls with the key"));
    }
    assert!(chosen.len() > 1);
}

#[tokio::test(start_paused = true)]
async fn an_instance_is_called_within_tls_if_its_certificate_is_good() {
    let (net, node) = home(&[]).await;
    let host: Arc<dyn Host> = net.clone();
    let [ca, other] = ["ca", "other"].map(|name| Authority::create(&*host, name).expect("a CA"));
    let mut incoming = net.take(80);
    let acceptor = acceptor(&ca, host.clone(), "echo.example");
    let called = serve(&net, 90, Transport::Framed);
    tokio::spawn(async move {
        while let Some(io) = incoming.recv().await {
            let Ok(mut io) = acceptor.accept(io).await else { continue };
            let mut upstream = host.connect(address(90)).await.expect("it is served").io;
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut io, &mut upstream).await });
        }
    });
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    for (ca, name, is_good) in [(&ca, "echo.example", true), (&other, "echo.example", false), (&ca, "x.example", false)]
    {
        let tls_ca_pem = ca.issued().cert_pem.clone();
        let tls_name = name.to_owned();
        instances(&node, &[InstanceRecord { tls: true, tls_ca_pem, tls_name, ..record(1, node.id(), 80) }]);
        match client.invoke("echo", TEA).await {
            Ok(()) => assert!(is_good, "{name}"),
            Err(error) => {
                assert!(!is_good && error.starts_with("UNREACHABLE: ") && error.contains("certificate"), "{error}")
            }
        }
    }
    assert_eq!(called.lock().len(), 1);
}
