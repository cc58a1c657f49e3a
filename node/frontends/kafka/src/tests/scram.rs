//! SCRAM authentication, and the management of users.

use bytes::Bytes;
use weft_auth::scram::testing::client_final;
use weft_cluster_base::caller::{Caller, Credential};
use weft_control::metadata::access::AccessAdmin;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use weft_kafka_wire::messages::scram_credentials::{
    AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest, ScramCredentialUpsertion,
};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{GrantRole, SetRole};
use weft_proto::v1::{self, Grant, Permission, Role, ScramMechanism, SetUserRequest};

use super::authentication::{assert_fails, server_with_admin};
use super::{TestClient, TestServer, produce_request};
use crate::KafkaConfig;

const MECHANISM: &str = "SCRAM-SHA-256";

impl TestServer {
    pub(super) fn users(&self) -> AccessAdmin {
        AccessAdmin::new(self.frontend.backends.topics.store().clone(), self.node.host.clone())
    }

    pub(super) async fn set_user(&self, name: &str, password: &str, namespace: Option<&str>) {
        let request =
            SetUserRequest { name: name.into(), password: password.into(), kafka_namespace: namespace.map(Into::into) };
        self.users().set_user(&Caller::node("n1"), request).await.unwrap();
    }

    async fn log_in(&self, name: &str, password: &str) -> TestClient {
        let mut client = self.connect();
        let response = client.scram(name, password).await;
        assert!(response.auth_bytes.starts_with(b"v="), "{response:?}");
        client
    }
}

impl TestClient {
    async fn scram(&mut self, name: &str, password: &str) -> SaslAuthenticateResponse {
        let challenge = self.authenticate(MECHANISM, first(name)).await.auth_bytes;
        self.call(1, &SaslAuthenticateRequest { auth_bytes: proof(name, password, &challenge).into() }).await
    }

    async fn exchange_without_header(&mut self, message: String) -> Bytes {
        self.write(&[&(message.len() as u32).to_be_bytes(), message.as_bytes()].concat()).await;
        self.read_frame().await.unwrap()
    }

    async fn upsert(&mut self, upsertions: Vec<ScramCredentialUpsertion>) -> ErrorCode {
        self.call(0, &AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions }).await.results[0]
            .error_code
    }
}

fn first(name: &str) -> String {
    format!("n,,n={name},r=nonce")
}

fn proof(name: &str, password: &str, challenge: &[u8]) -> String {
    client_final(ScramMechanism::Sha256, password, &first(name), str::from_utf8(challenge).unwrap(), None)
}

fn upsertion(mechanism: i8, key_bytes: usize) -> ScramCredentialUpsertion {
    let salted_password = vec![1; key_bytes].into();
    ScramCredentialUpsertion { name: "new".into(), mechanism, iterations: 8_192, salt: "salt".into(), salted_password }
}

#[tokio::test]
async fn a_connection_survives_a_new_password_but_not_the_deletion_of_its_user() {
    let (server, _) = server_with_admin().await;
    server.set_user("alice", "old", None).await;
    let mut client = server.log_in("alice", "old").await;
    server.set_user("alice", "new", None).await;
    assert_eq!(client.produce().await, Ok(0));
    assert_fails(&server.connect().scram("alice", "old").await, "is wrong");
    assert_eq!(client.scram("alice", "new").await.error_code, ErrorCode::NONE);

    let id = server.context(0).view().registry.user("alice").unwrap().id;
    server.users().delete_user(&Caller::node("n1"), "alice".into()).await.unwrap();
    server.set_user("alice", "new", None).await;
    client.assert_closed().await;
    assert!(!server.frontend.backends.access.is_known(&Caller::authenticated("alice", Credential::User(id))));
}

#[tokio::test]
async fn a_failure_is_explained_and_audited() {
    let (mut server, _) = server_with_admin().await;
    server.set_user("bob", "secret", None).await;
    for (name, password, expected) in
        [("bob", "wrong", "is wrong"), ("alice", "secret", "is wrong"), ("bob", "secret", "has no role")]
    {
        let mut client = server.connect();
        assert_fails(&client.scram(name, password).await, expected);
        client.assert_closed().await;
        let record = server.audit.try_recv().expect("an audit record");
        assert!(record.is_refusal && record.why.contains(name), "{record:?}");
    }
    assert_fails(&server.connect().authenticate(MECHANISM, first("")).await, "malformed");
}

#[tokio::test]
async fn an_incomplete_or_repeated_exchange_gives_no_access() {
    let (server, _) = server_with_admin().await;
    server.set_user("alice", "secret", None).await;
    let mut incomplete = server.connect();
    let challenge = incomplete.authenticate(MECHANISM, first("alice")).await.auth_bytes;
    incomplete.send(8, &produce_request(-1, b"v")).await;
    incomplete.assert_closed().await;

    let mut other = server.connect();
    other.authenticate(MECHANISM, first("alice")).await;
    let repeated = SaslAuthenticateRequest { auth_bytes: proof("alice", "secret", &challenge).into() };
    assert_fails(&other.call(1, &repeated).await, "malformed");
}

#[tokio::test]
async fn a_legacy_client_reaches_the_namespace_of_its_user_without_access_control() {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.create_topic("shop").await;
    server.set_user("cart", "secret", None).await;
    server.set_user("cart", "", Some("shop")).await;
    let mut client = server.connect();
    assert_eq!(client.handshake(0, MECHANISM).await, ErrorCode::NONE);
    let challenge = client.exchange_without_header(first("cart")).await;
    assert!(client.exchange_without_header(proof("cart", "secret", &challenge)).await.starts_with(b"v="));
    assert_eq!(client.produce().await, Ok(0));
}

#[tokio::test]
async fn only_cluster_administrators_manage_users() {
    let (server, _) = server_with_admin().await;
    let role = Role { name: "tenant".into(), allows: vec![Permission::Admin.into()], ..Role::default() };
    server.node.propose(Command::SetRole(SetRole { role: Some(role) })).await;
    let grant = Some(Grant { role: "tenant".into(), to: "bob".into() });
    server.node.propose(Command::GrantRole(GrantRole { grant, undo: false })).await;
    server.set_user("alice", "secret", Some("shop")).await;
    server.set_user("bob", "secret", None).await;
    let all = DescribeUserScramCredentialsRequest::default();

    let mut tenant = server.log_in("bob", "secret").await;
    assert_eq!(tenant.upsert(vec![upsertion(1, 32)]).await, ErrorCode::CLUSTER_AUTHORIZATION_FAILED);
    assert_eq!(tenant.call(0, &all).await.error_code, ErrorCode::CLUSTER_AUTHORIZATION_FAILED);
    let bob = &Caller::authenticated("bob", Credential::Certificate);
    let users = server.users();
    for denial in [
        users.set_user(bob, SetUserRequest::default()).await.unwrap_err(),
        users.delete_user(bob, "alice".into()).await.unwrap_err(),
        users.export_users(bob).await.unwrap_err(),
        users.restore_users(bob, v1::SavedUsers::default()).await.unwrap_err(),
    ] {
        assert_eq!(denial.code(), v1::ErrorCode::PermissionDenied);
    }

    let mut admin = server.log_in("alice", "secret").await;
    assert_eq!(admin.upsert(vec![upsertion(1, 32), upsertion(2, 32)]).await, ErrorCode::UNACCEPTABLE_CREDENTIAL);
    assert_eq!(admin.upsert(vec![upsertion(1, 32); 2]).await, ErrorCode::DUPLICATE_RESOURCE);
    assert_eq!(admin.call(0, &all).await.results.len(), 2);
    assert_eq!(admin.upsert(vec![upsertion(1, 32), upsertion(2, 64)]).await, ErrorCode::NONE);
    assert_eq!(admin.call(0, &all).await.results[2].credential_infos[1].iterations, 8_192);
    assert_eq!(server.context(0).view().registry.user("new").unwrap().kafka_namespace, "shop");
}
