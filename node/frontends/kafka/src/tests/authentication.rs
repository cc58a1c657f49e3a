//! SASL authentication, and the limits of clients that have not authenticated.

use std::time::Duration;

use weft_cluster_registry::access::Token;
use weft_cluster_registry::registry::ADMIN;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use weft_kafka_wire::messages::sasl_handshake::SaslHandshakeRequest;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{GrantRole, PutToken, RevokeToken, TokenRecord};
use weft_proto::v1::Grant;

use super::{TestClient, TestServer, produce_request, until};
use crate::KafkaConfig;

const HOUR_MS: i64 = 3_600_000;

impl TestServer {
    pub(super) async fn grant_admin(&self, principal: &str) {
        let grant = Grant { role: ADMIN.into(), to: principal.into() };
        self.node.propose(Command::GrantRole(GrantRole { grant: Some(grant.clone()), undo: false })).await;
        until(|| self.node.registry.view().borrow().registry.grants().any(|other| other == grant)).await;
    }

    /// Creates a token that expires after `lifetime_ms`, if that is given.
    pub(super) async fn token(&self, principal: &str, lifetime_ms: Option<i64>) -> String {
        let text = Token::write(self.node.host.random_id(), &[7; 32]);
        let expires_ms = lifetime_ms.map_or(0, |lifetime_ms| self.node.host.wall().0 + lifetime_ms);
        let record = TokenRecord { expires_ms, ..Token::read(&text).unwrap().record(principal.into(), Vec::new()) };
        self.node.propose(Command::PutToken(PutToken { token: Some(record.clone()) })).await;
        until(|| self.node.registry.view().borrow().registry.token(&record.id).is_some()).await;
        text
    }
}

impl TestClient {
    pub(super) async fn handshake(&mut self, version: i16, mechanism: &str) -> ErrorCode {
        let response = self.call(version, &SaslHandshakeRequest { mechanism: mechanism.into() }).await;
        assert_eq!(response.mechanisms, ["PLAIN", "OAUTHBEARER", "SCRAM-SHA-256", "SCRAM-SHA-512"]);
        response.error_code
    }

    pub(super) async fn authenticate(&mut self, mechanism: &str, message: String) -> SaslAuthenticateResponse {
        assert_eq!(self.handshake(1, mechanism).await, ErrorCode::NONE);
        self.call(1, &SaslAuthenticateRequest { auth_bytes: message.into() }).await
    }

    pub(super) async fn plain(&mut self, user: &str, password: &str) -> SaslAuthenticateResponse {
        self.authenticate("PLAIN", format!("\0{user}\0{password}")).await
    }

    /// Sends a PLAIN message without a request header, as clients do after version 0 of SaslHandshake.
    async fn plain_without_header(&mut self, password: &str) {
        assert_eq!(self.handshake(0, "PLAIN").await, ErrorCode::NONE);
        let message = format!("\0user\0{password}");
        self.write(&[&(message.len() as u32).to_be_bytes(), message.as_bytes()].concat()).await;
    }
}

/// Starts a server with access control, the topic `t` and the administrator `alice`. Returns her token.
pub(super) async fn server_with_admin() -> (TestServer, String) {
    let config = KafkaConfig { handshake_timeout: super::TIMEOUT, ..KafkaConfig::default() };
    let server = TestServer::start_with_access_control(config).await;
    server.create_topic("default").await;
    server.grant_admin("alice").await;
    let token = server.token("alice", None).await;
    (server, token)
}

pub(super) fn assert_fails(response: &SaslAuthenticateResponse, expected: &str) {
    assert_eq!(response.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
    assert!(response.error_message.as_ref().is_some_and(|message| message.contains(expected)), "{response:?}");
}

#[tokio::test]
async fn every_mechanism_accepts_a_token() {
    let (server, token) = server_with_admin().await;

    let mut plain = server.connect();
    assert_eq!(plain.plain("any name at all", &token).await, SaslAuthenticateResponse::default());
    assert_eq!(plain.produce().await, Ok(0));

    let mut bearer = server.connect();
    let response = bearer.authenticate("OAUTHBEARER", format!("n,,\x01auth=Bearer {token}\x01\x01")).await;
    assert_eq!(response, SaslAuthenticateResponse::default());
    assert_eq!(bearer.produce().await, Ok(1));

    let mut legacy = server.connect();
    legacy.plain_without_header(&token).await;
    assert_eq!(legacy.read_frame().await.map(|frame| frame.len()), Some(0));
    assert_eq!(legacy.produce().await, Ok(2));

    let large = plain.call(8, &produce_request(-1, &vec![0; 100 << 10])).await;
    assert_eq!(large.responses[0].partition_responses[0].base_offset, 3);
}

#[tokio::test]
async fn a_failure_is_explained_and_audited() {
    let (mut server, token) = server_with_admin().await;
    let without_role = server.token("bob", None).await;
    let cases = [
        ("\0alice\0password".to_owned(), "malformed token"),
        (format!("\0alice\0{}", Token::write(1, &[8; 32])), "token"),
        (format!("\0bob\0{without_role}"), "bob has no role"),
        (format!("\0namespace:a b\0{token}"), "namespace name"),
        (token.clone(), "PLAIN message is malformed"),
    ];
    for (message, expected) in cases {
        let mut client = server.connect();
        assert_fails(&client.authenticate("PLAIN", message).await, expected);
        client.assert_closed().await;
        let record = server.audit.try_recv().expect("an audit record");
        assert!(record.is_refusal && record.why.contains(expected), "{record:?}");
    }
    assert_fails(&server.connect().plain("alice", "password").await, "the SASL password must be a valid token");

    let mut legacy = server.connect();
    legacy.plain_without_header("password").await;
    legacy.assert_closed().await;

    let mut kerberos = server.connect();
    assert_eq!(kerberos.handshake(1, "GSSAPI").await, ErrorCode::UNSUPPORTED_SASL_MECHANISM);
    kerberos.assert_closed().await;

    let mut hasty = server.connect();
    let response = hasty.call(1, &SaslAuthenticateRequest { auth_bytes: format!("\0alice\0{token}").into() }).await;
    assert_eq!(response.error_code, ErrorCode::ILLEGAL_SASL_STATE);
    hasty.assert_closed().await;
    until(|| server.closed("authentication") == 9).await;
}

#[tokio::test]
async fn a_client_without_credentials_gets_an_authorization_error_or_is_closed() {
    let (server, _) = server_with_admin().await;

    let mut client = server.connect();
    let topics = Some(vec![MetadataRequestTopic::named("t")]);
    let response = client.call(8, &MetadataRequest { topics, ..MetadataRequest::default() }).await;
    assert_eq!((response.brokers.len(), response.topics[0].error_code), (1, ErrorCode::TOPIC_AUTHORIZATION_FAILED));
    client.send(8, &produce_request(-1, b"value")).await;
    client.assert_closed().await;

    let mut lister = server.connect();
    lister.send(8, &MetadataRequest { topics: None, ..MetadataRequest::default() }).await;
    lister.assert_closed().await;
    assert_eq!(server.closed("authentication"), 2);

    let mut flooder = server.connect();
    flooder.write(&((64_i32 << 10) + 1).to_be_bytes()).await;
    flooder.assert_closed().await;
    assert_eq!(server.closed("request_size"), 1);

    server.grant_admin("anonymous").await;
    assert_eq!(server.connect().produce().await, Ok(0));
}

#[tokio::test]
async fn a_client_that_does_not_authenticate_times_out() {
    let config = KafkaConfig { handshake_timeout: Duration::from_millis(20), ..KafkaConfig::default() };
    let server = TestServer::start_with_access_control(config).await;
    server.connect().assert_closed().await;
    assert_eq!(server.closed("handshake_timeout"), 1);
}

#[tokio::test]
async fn reauthentication_extends_the_session_but_keeps_principal_and_namespace() {
    let (server, _) = server_with_admin().await;
    let first = server.token("alice", Some(HOUR_MS)).await;
    let second = server.token("alice", Some(2 * HOUR_MS)).await;
    server.grant_admin("bob").await;
    let of_bob = server.token("bob", None).await;

    for (user, token) in [("bob", &of_bob), ("namespace:shop", &second)] {
        let mut client = server.connect();
        assert!((1..=HOUR_MS).contains(&client.plain("alice", &first).await.session_lifetime_ms));
        assert!((HOUR_MS + 1..=2 * HOUR_MS).contains(&client.plain("alice", &second).await.session_lifetime_ms));
        assert!(client.produce().await.is_ok());

        assert_fails(&client.plain(user, token).await, "belongs to alice in namespace default");
        client.assert_closed().await;
    }
}

#[tokio::test]
async fn revocation_closes_the_connections_that_still_use_the_token() {
    let (server, kept) = server_with_admin().await;
    let revoked = server.token("alice", None).await;
    let mut stale = server.connect();
    stale.plain("alice", &revoked).await;
    let mut renewed = server.connect();
    renewed.plain("alice", &revoked).await;
    renewed.plain("alice", &kept).await;

    let id = weft_cluster_registry::access::without_secrets(&revoked);
    server.node.propose(Command::RevokeToken(RevokeToken { id, last: false })).await;
    stale.assert_closed().await;
    assert_eq!(server.closed("access_ended"), 1);
    assert_eq!(renewed.produce().await, Ok(0));
}

#[tokio::test]
async fn expiry_closes_an_idle_connection() {
    let (server, _) = server_with_admin().await;
    // On an overloaded machine, a short-lived token can expire before it is used.
    for lifetime_ms in [300, 3_000, 30_000] {
        let token = server.token("alice", Some(lifetime_ms)).await;
        let mut client = server.connect();
        client.handshake(1, "PLAIN").await;
        client.send(1, &SaslAuthenticateRequest { auth_bytes: format!("\0alice\0{token}").into() }).await;
        client.receive::<SaslAuthenticateResponse>(1).await;
        client.assert_closed().await;
        if server.closed("access_ended") == 1 {
            return;
        }
    }
    panic!("no connection was closed when its token expired");
}

#[tokio::test]
async fn only_the_namespace_prefix_selects_a_namespace() {
    let server = TestServer::start(KafkaConfig { namespace: "bank".into(), ..KafkaConfig::default() }).await;
    server.create_topic("shop").await;
    server.create_topic("bank").await;
    assert_eq!(server.connect().produce().await, Ok(0));

    // Without access control, any password is accepted.
    for (user, offset) in [("shop", 1), ("namespace:shop", 0)] {
        let mut client = server.connect();
        assert_eq!(client.plain(user, "password").await.error_code, ErrorCode::NONE);
        assert_eq!(client.produce().await, Ok(offset), "{user}");
    }
}
