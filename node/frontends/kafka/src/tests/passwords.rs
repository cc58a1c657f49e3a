//! Users' passwords over SASL PLAIN.

use weft_broker::forward::testing::{TestNode, guarded_node, node};
use weft_cluster_base::caller::Caller;
use weft_host::testing::MemoryDisk;
use weft_kafka_wire::ErrorCode;
use weft_tls::testing::TestPort;

use super::authentication::assert_fails;
use super::{TIMEOUT, TestClient, TestServer};
use crate::{KafkaConfig, KafkaTls};

/// A server that accepts TLS and plaintext, with the topic `t` only in the namespace `shop`.
struct TlsServer {
    server: TestServer,
    port: TestPort,
}

impl TlsServer {
    async fn over(node: TestNode) -> TlsServer {
        let mut port = TestPort::new(node.host.clone());
        port.files.plain = true;
        let config = KafkaConfig { handshake_timeout: TIMEOUT, ..KafkaConfig::default() };
        let server = TestServer::over(node, config, KafkaTls { shared: Some(port.tls(&[])), load_balancer: None });
        server.create_topic("shop").await;
        server.grant_admin("alice").await;
        server.set_user("alice", "old", Some("shop")).await;
        TlsServer { server, port }
    }

    async fn connect(&self) -> TestClient {
        TestClient::over(self.port.connect(self.server.connect().io, &[]).await.expect("the handshake succeeds"))
    }

    async fn log_in(&self, name: &str, password: &str) -> TestClient {
        let mut client = self.connect().await;
        let response = client.plain(name, password).await;
        assert_eq!(response.error_code, ErrorCode::NONE, "{response:?}");
        client
    }
}

#[tokio::test]
async fn a_connection_survives_a_new_password_but_not_the_deletion_of_its_user() {
    let tls = TlsServer::over(guarded_node(&MemoryDisk::default()).await).await;
    let mut client = tls.log_in("alice", "old").await;
    // Only the whole form of a token makes a password a token.
    tls.server.set_user("alice", "weft_new ", None).await;
    assert_eq!(client.produce().await, Ok(0));
    assert_fails(&tls.connect().await.plain("alice", "old").await, "is wrong");
    assert_eq!(tls.log_in("alice", "weft_new ").await.produce().await, Ok(1));

    tls.server.users().delete_user(&Caller::node("n1"), "alice".into()).await.unwrap();
    client.assert_closed().await;
    assert_fails(&tls.connect().await.plain("alice", "weft_new ").await, "is wrong");
}

#[tokio::test]
async fn a_token_names_its_principal_whatever_the_user_name_is() {
    let tls = TlsServer::over(guarded_node(&MemoryDisk::default()).await).await;
    let token = tls.server.token("bob", None).await;
    assert_fails(&tls.connect().await.plain("alice", &token).await, "bob has no role");
    tls.server.grant_admin("bob").await;
    assert_eq!(tls.log_in("namespace:shop", &format!("{token}\n")).await.produce().await, Ok(0));
}

#[tokio::test]
async fn a_failure_is_explained_and_audited() {
    let mut tls = TlsServer::over(guarded_node(&MemoryDisk::default()).await).await;
    tls.server.set_user("bob", "secret", None).await;
    for (message, expected) in [
        ("\0alice\0wrong", "alice\" or its password is wrong"),
        ("\0carol\0old", "carol\" or its password is wrong"),
        ("\0bob\0secret", "bob has no role"),
        ("alice\0bob\0secret", "authorization ID"),
    ] {
        let mut client = tls.connect().await;
        assert_fails(&client.authenticate("PLAIN", message.into()).await, expected);
        client.assert_closed().await;
        assert!(tls.server.audit.try_recv().expect("an audit record").is_refusal);
    }
    assert_fails(&tls.server.connect().plain("alice", "old").await, "requires TLS");
}

#[tokio::test]
async fn without_access_control_any_password_is_accepted_and_the_right_one_selects_the_namespace() {
    let tls = TlsServer::over(node(&MemoryDisk::default()).await).await;
    assert_eq!(tls.log_in("alice", "old").await.produce().await, Ok(0));
    assert_eq!(tls.log_in("namespace:shop", "any").await.produce().await, Ok(1));
    assert_eq!(tls.log_in("alice", "wrong").await.produce().await, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
}
