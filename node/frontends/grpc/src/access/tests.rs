//! Tests of access control on a node that enforces it, from creating a token to terminating a stream.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_api::from_status;
use weft_broker::forward::testing::{TestNode, guarded_node};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_registry::access::Token;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::testing::connect;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::access_client::AccessClient;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Permission, SubscribeOpen, SubscribeRequest, subscribe_request};

use super::*;

struct TestFrontend {
    node: TestNode,
    sessions: SessionManager,
    backend: backend::AccessAdmin,
    admin: Caller,
}

/// Starts a node with the topic `t`.
async fn open() -> TestFrontend {
    let node = guarded_node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let forward = node.forward.clone();
    let registry = node.registry.clone();
    let host = node.host.clone();
    let config = EventsConfig::default();
    let stop = CancellationToken::new();
    let sessions = SessionManager::new(
        forward,
        registry.clone(),
        config,
        host.clone(),
        ReplyInboxes::default(),
        stop,
        weft_auth::AuditLog::default(),
    );
    let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
    TestFrontend { node, sessions, backend: backend::AccessAdmin::new(store, host), admin: Caller::node("n1") }
}

impl TestFrontend {
    /// Grants principal `to` the permission `allows` on topics that match `topic`.
    async fn allow(&self, to: &str, allows: Permission, topic: &str) {
        let name = format!("{to}-{}", allows as i32);
        let topics = vec![topic.to_owned()];
        let role = v1::Role { name: name.clone(), allows: vec![allows.into()], topics, ..v1::Role::default() };
        self.backend.set_role(&self.admin, role).await.expect("the role is valid");
        self.backend.grant(&self.admin, v1::Grant { role: name, to: to.into() }, false).await.expect("the role exists");
    }

    async fn publish(&self, caller: &Caller) -> Result<(), Error> {
        let events = vec![Event::default()];
        let request =
            v1::PublishRequest { topic: "t".into(), ack: Ack::Committed.into(), events, ..Default::default() };
        self.sessions.publish(caller.clone(), request, None).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_has_permissions_of_its_roles_until_revoked() {
    let frontend = open().await;
    let request = v1::CreateTokenRequest { principal: "alice".into(), ..v1::CreateTokenRequest::default() };
    let created = frontend.backend.create_token(&frontend.admin, request).await.expect("a token");
    let registry = frontend.node.registry.view().borrow().registry.clone();
    let alice = Token::read(&created.text)
        .expect("the token is well-formed")
        .authenticate(&registry)
        .expect("the token is registered");
    let denied = frontend.publish(&alice).await.expect_err("alice has no role");
    assert_eq!(denied.code(), ErrorCode::PermissionDenied, "{}", denied.message);
    frontend.allow("alice", Permission::Publish, "t*").await;
    frontend.publish(&alice).await.expect("alice may publish");
    assert_eq!(
        frontend.publish(&Caller::anonymous()).await.expect_err("the caller is anonymous").code(),
        ErrorCode::Unauthenticated
    );
    let error = frontend.backend.tokens(&alice).await.expect_err("only administrators may list tokens");
    assert_eq!(error.code(), ErrorCode::PermissionDenied);
    let id = created.token.expect("the token exists").id;
    frontend.backend.revoke_token(&frontend.admin, id, false).await.expect("the token exists");
    assert_eq!(frontend.publish(&alice).await.expect_err("the token is revoked").code(), ErrorCode::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_ends_when_role_is_revoked() {
    let frontend = open().await;
    frontend.allow("bob", Permission::Subscribe, "t").await;
    let bob = Caller::authenticated("bob", Credential::Certificate);
    let open = SubscribeOpen { topic: "t".into(), ..SubscribeOpen::default() };
    let open = SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) };
    let requests = futures::stream::iter([Ok::<_, Error>(open)]).chain(futures::stream::pending());
    let (responses, mut received) = mpsc::channel(4);
    let sessions = frontend.sessions.clone();
    let caller = bob.clone();
    let subscription = tokio::spawn(async move { sessions.subscribe(caller, requests, &responses).await });
    received.recv().await.expect("a response").expect("bob may subscribe");
    let grant = v1::Grant { role: "bob-2".into(), to: "bob".into() };
    frontend.backend.grant(&frontend.admin, grant, true).await.expect("bob has the role");
    let ended = timeout(Duration::from_secs(60), subscription).await.expect("the subscription ends").expect("no panic");
    assert_eq!(ended.expect_err("the subscription fails").code(), ErrorCode::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_request_without_caller() {
    let frontend = open().await;
    let mut client = AccessClient::new(connect(AccessService::new(frontend.backend.clone()).service()).await);
    let error = client.list_roles(v1::ListRolesRequest::default()).await.expect_err("the request has no caller");
    assert_eq!(from_status(&error).code(), ErrorCode::Unauthenticated);
    let role = v1::Role { name: "r".into(), allows: vec![Permission::Call.into()], ..v1::Role::default() };
    let error = client.set_role(role).await.expect_err("the request has no caller");
    assert_eq!(from_status(&error).code(), ErrorCode::Unauthenticated);
}
