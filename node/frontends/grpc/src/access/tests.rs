//! Who may do what at a node that enforces it, from the token to the end of a stream.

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
use weft_cluster_base::caller::{Caller, Proof};
use weft_cluster_registry::access::Token;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::testing::connect;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::access_client::AccessClient;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, Permission, SubscribeOpen, SubscribeRequest, subscribe_request};

use super::*;

struct House {
    node: TestNode,
    sessions: SessionManager,
    backend: backend::AccessAdmin,
    admin: Caller,
}

/// A node with the topic `t`.
async fn open() -> House {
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
    House { node, sessions, backend: backend::AccessAdmin::new(store, host), admin: Caller::node("n1") }
}

impl House {
    /// Lets somebody do something with topics like this one.
    async fn allow(&self, to: &str, allows: Permission, topic: &str) {
        let name = format!("{to}-{}", allows as i32);
        let topics = vec![topic.to_owned()];
        let role = v1::Role { name: name.clone(), allows: vec![allows.into()], topics, ..v1::Role::default() };
        self.backend.set_role(&self.admin, role).await.expect("a good role");
        self.backend.grant(&self.admin, v1::Grant { role: name, to: to.into() }, false).await.expect("it is there");
    }

    async fn publish(&self, caller: &Caller) -> Result<(), Error> {
        let events = vec![Event::default()];
        let request =
            v1::PublishRequest { topic: "t".into(), ack: Ack::Committed.into(), events, ..Default::default() };
        self.sessions.publish(caller.clone(), request, None).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_opens_what_its_roles_allow_until_it_is_revoked() {
    let house = open().await;
    let request = v1::CreateTokenRequest { principal: "alice".into(), ..v1::CreateTokenRequest::default() };
    let made = house.backend.create_token(&house.admin, request).await.expect("a token");
    let registry = house.node.registry.view().borrow().registry.clone();
    let alice = Token::read(&made.text).expect("its form is right").holder(&registry).expect("it is known");
    let denied = house.publish(&alice).await.expect_err("she has no role");
    assert_eq!(denied.code(), ErrorCode::PermissionDenied, "{}", denied.message);
    house.allow("alice", Permission::Publish, "t*").await;
    house.publish(&alice).await.expect("she may");
    assert_eq!(house.publish(&Caller::anonymous()).await.expect_err("who?").code(), ErrorCode::Unauthenticated);
    let refused = house.backend.tokens(&alice).await.expect_err("that is for administrators");
    assert_eq!(refused.code(), ErrorCode::PermissionDenied);
    let id = made.token.expect("it is there").id;
    house.backend.revoke_token(&house.admin, id, false).await.expect("it is there");
    assert_eq!(house.publish(&alice).await.expect_err("it is revoked").code(), ErrorCode::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_ends_when_its_role_is_taken_away() {
    let house = open().await;
    house.allow("bob", Permission::Subscribe, "t").await;
    let bob = Caller::proven("bob", Proof::Certificate);
    let open = SubscribeOpen { topic: "t".into(), ..SubscribeOpen::default() };
    let open = SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) };
    let requests = futures::stream::iter([Ok::<_, Error>(open)]).chain(futures::stream::pending());
    let (responses, mut answers) = mpsc::channel(4);
    let sessions = house.sessions.clone();
    let caller = bob.clone();
    let served = tokio::spawn(async move { sessions.subscribe(caller, requests, &responses).await });
    answers.recv().await.expect("it is opened").expect("he may");
    let grant = v1::Grant { role: "bob-2".into(), to: "bob".into() };
    house.backend.grant(&house.admin, grant, true).await.expect("he has it");
    let ended = timeout(Duration::from_secs(60), served).await.expect("it ends by itself").expect("it does not panic");
    assert_eq!(ended.expect_err("he is told").code(), ErrorCode::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_that_no_listener_has_named_may_nothing() {
    let house = open().await;
    let mut client = AccessClient::new(connect(AccessService::new(house.backend.clone()).service()).await);
    let refused = client.list_roles(v1::ListRolesRequest::default()).await.expect_err("nobody asks");
    assert_eq!(from_status(&refused).code(), ErrorCode::Unauthenticated);
    let role = v1::Role { name: "r".into(), allows: vec![Permission::Call.into()], ..v1::Role::default() };
    let refused = client.set_role(role).await.expect_err("nobody asks");
    assert_eq!(from_status(&refused).code(), ErrorCode::Unauthenticated);
}
