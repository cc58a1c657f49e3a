//! TLS and client certificates on the Kafka port.

use std::path::Path;
use std::time::Duration;

use weft_broker::forward::testing::{guarded_node, node};
use weft_host::testing::MemoryDisk;
use weft_kafka_wire::messages::api_versions::ApiVersionsRequest;
use weft_tls::testing::TestPort;

use super::{TIMEOUT, TestClient, TestServer, produce_request};
use crate::{KafkaConfig, KafkaTls};

fn config() -> KafkaConfig {
    KafkaConfig { handshake_timeout: TIMEOUT, ..KafkaConfig::default() }
}

fn shared(port: &TestPort) -> KafkaTls {
    KafkaTls { shared: Some(port.tls(&[])), load_balancer: None }
}

#[tokio::test]
async fn the_load_balancer_port_can_require_tls_while_the_other_allows_plaintext() {
    let node = node(&MemoryDisk::default()).await;
    let mut port = TestPort::new(node.host.clone());
    let config = KafkaConfig {
        listen: "127.0.0.1:9092".into(),
        load_balancer: "kafka.example:443".into(),
        load_balancer_listen: "127.0.0.1:9094".into(),
        load_balancer_tls: port.files.clone(),
        ..config()
    };
    assert!(config.check().is_ok());
    assert!(KafkaConfig { load_balancer_listen: String::new(), ..config.clone() }.check().is_err());
    let load_balancer = Some(port.tls(&[]));
    port.files.plain = true;
    let server = TestServer::over(node, config, KafkaTls { load_balancer, ..shared(&port) });

    let stream = port.connect(server.connect().io, &[]).await.expect("the handshake succeeds");
    TestClient::over(stream).assert_open().await;
    let mut plaintext = server.connect();
    plaintext.send(0, &ApiVersionsRequest::default()).await;
    assert!(plaintext.read_frame().await.is_none());
}

#[tokio::test]
async fn plaintext_is_served_only_if_it_is_allowed() {
    for allows_plaintext in [false, true] {
        let node = node(&MemoryDisk::default()).await;
        let mut port = TestPort::new(node.host.clone());
        port.files.plain = allows_plaintext;
        let server = TestServer::over(node, config(), shared(&port));

        let stream = port.connect(server.connect().io, &[]).await.expect("the handshake succeeds");
        TestClient::over(stream).assert_open().await;

        let mut plaintext = server.connect();
        plaintext.send(0, &ApiVersionsRequest::default()).await;
        assert_eq!(plaintext.read_frame().await.is_some(), allows_plaintext);
        assert_eq!(server.closed("tls"), u64::from(!allows_plaintext));
    }
}

#[tokio::test]
async fn a_client_certificate_names_the_principal() {
    let node = guarded_node(&MemoryDisk::default()).await;
    let mut port = TestPort::new(node.host.clone());
    port.files.client_ca = "/tls/clients.pem".into();
    port.store_authority(Path::new("/tls/clients.pem"));
    let server = TestServer::over(node, config(), shared(&port));
    server.create_topic("default").await;
    server.grant_admin("alice").await;
    let connect = async |name: &str| {
        let connector = port.client(name, Duration::from_secs(24 * 3_600));
        TestClient::over(
            connector.connect(TestPort::name(), server.connect().io).await.expect("the handshake succeeds"),
        )
    };

    assert_eq!(connect("alice").await.produce().await, Ok(0));

    let mut without_role = connect("bob").await;
    without_role.send(8, &produce_request(-1, b"value")).await;
    without_role.assert_closed().await;
    assert_eq!(server.closed("authentication"), 1);
}
