//! Example and model tests of authorization.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::subsequence;
use weft_cluster_base::caller::Claims;
use weft_proto::internal::v1::{RegistryState, TokenRecord, TopicRecord};
use weft_proto::v1::Grant;

use super::*;

const ALL: [Permission; 5] =
    [Permission::Publish, Permission::Subscribe, Permission::Call, Permission::Register, Permission::Admin];

pub(super) fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

pub(super) fn role(name: &str, allows: &[Permission], about: [&[&str]; 3]) -> Role {
    let allows = allows.iter().copied().map(i32::from).collect();
    let [namespaces, topics, services] = about.map(texts);
    Role { name: name.into(), allows, namespaces, topics, services, ..Role::default() }
}

pub(super) fn view(roles: Vec<Role>, grants: &[(&str, &str)]) -> ClusterView {
    let grant = |(role, to): &(&str, &str)| Grant { role: (*role).into(), to: (*to).into() };
    let tokens = vec![TokenRecord {
        id: "7".into(),
        principal: "carol".into(),
        groups: texts(&["ops"]),
        ..TokenRecord::default()
    }];
    let topics = vec![TopicRecord {
        id: 1,
        namespace: "default".into(),
        name: "orders".into(),
        partitions: 1,
        ..TopicRecord::default()
    }];
    let grants = grants.iter().map(grant).collect();
    let state =
        RegistryState { cluster_id: 1, shards_total: 1, topics, roles, grants, tokens, ..RegistryState::default() };
    ClusterView {
        me: weft_cluster_base::ids::NodeId(1),
        registry: Arc::new(State::from_proto(state).expect("a good state")),
        registry_leader: None,
        members: Default::default(),
        owners: Default::default(),
        cut_off: Default::default(),
        enforces_access: true,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    }
}

pub(super) fn with_certificate(name: &str) -> Caller {
    Caller::authenticated(name, Credential::Certificate)
}

fn refusal(checked: Result<(), Error>) -> (ErrorCode, String) {
    let error = checked.expect_err("refused");
    (error.code(), error.message)
}

#[test]
fn roles_allow_requests_and_denials_suggest_a_role() {
    let writer = role("writer", &[Permission::Publish], [&["default"], &["orders*"], &[]]);
    let view = view(vec![writer], &[("writer", "alice")]);
    let publish = |caller: &Caller, topic| check(&view, caller, Permission::Publish, Resource::Topic("", topic));
    let alice = with_certificate("alice");
    let bob = with_certificate("bob");
    assert_eq!(publish(&alice, "orders.eu"), Ok(()));
    let (code, message) = refusal(publish(&bob, "orders"));
    assert_eq!(code, ErrorCode::PermissionDenied);
    assert!(message.contains("bob may not publish to topic \"default/orders\": the role writer would"), "{message}");
    let (_, message) = refusal(publish(&alice, "payments"));
    assert!(
        message.contains("create a narrower role with `weft role set`") && !message.contains("grant add"),
        "{message}"
    );
    let (_, message) = refusal(check(&view, &alice, Permission::Admin, Resource::Cluster));
    assert!(message.contains("the role admin would allow it (`weft grant add admin alice`)"), "{message}");
    let (code, message) = refusal(publish(&Caller::anonymous(), "orders"));
    assert_eq!(code, ErrorCode::Unauthenticated);
    assert!(message.contains("send a token"), "{message}");
    assert_eq!(publish(&Caller::node("n1"), "payments"), Ok(()));
    assert_eq!(check_metadata(&view, &alice, MetadataScope::OwnNamespaces), Ok(()));
    assert_eq!(refusal(check_metadata(&view, &bob, MetadataScope::Everything)).0, ErrorCode::PermissionDenied);
    assert_eq!(
        refusal(check_metadata(&view, &Caller::anonymous(), MetadataScope::Everything)).0,
        ErrorCode::Unauthenticated
    );
    let open = ClusterView { enforces_access: false, ..view.clone() };
    assert_eq!(check(&open, &Caller::anonymous(), Permission::Admin, Resource::Cluster), Ok(()));
}

#[test]
fn subscribing_includes_reading_but_not_the_reverse() {
    let everywhere: [&[&str]; 3] = [&["default"], &[], &[]];
    let roles =
        vec![role("reader", &[Permission::Read], everywhere), role("worker", &[Permission::Subscribe], everywhere)];
    let view = view(roles, &[("reader", "rita"), ("worker", "will")]);
    let may = |who, wants| permits(&view, &with_certificate(who), wants, Resource::Topic("", "orders"));
    assert!(may("rita", Permission::Read) && may("will", Permission::Read));
    assert!(ALL.into_iter().all(|wants| !may("rita", wants)));
}

#[test]
fn nodes_alone_publish_to_the_audit() {
    let view = ClusterView { audit_topic: "audit".into(), ..view(vec![], &[("admin", "alice")]) };
    let alice = with_certificate("alice");
    let open = ClusterView { enforces_access: false, ..view.clone() };
    for (view, caller) in [(&view, &alice), (&open, &alice), (&open, &Caller::anonymous())] {
        for namespace in ["", "default"] {
            let (code, message) =
                refusal(check(view, caller, Permission::Publish, Resource::Topic(namespace, "audit")));
            assert!(code == ErrorCode::PermissionDenied && message.contains("only nodes"), "{message}");
        }
        assert_eq!(check(view, caller, Permission::Subscribe, Resource::Topic("", "audit")), Ok(()));
        assert_eq!(check(view, caller, Permission::Publish, Resource::Topic("shop", "audit")), Ok(()));
        assert_eq!(check(view, caller, Permission::Publish, Resource::Topic("", "orders")), Ok(()));
    }
    assert_eq!(check(&view, &Caller::node("n1"), Permission::Publish, Resource::Topic("", "audit")), Ok(()));
    assert!(!open.is_open() && ClusterView::empty(weft_cluster_base::ids::NodeId(1)).is_open());
}

#[test]
fn naming_a_dead_letter_topic_requires_publishing_to_it() {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{ConfigureGroup, CreateGroup};
    use weft_proto::v1::GroupSettings;
    let view = view(vec![], &[]);
    let settings = |name: Option<&str>| {
        Some(GroupSettings { dead_letter_topic: name.map(str::to_owned), ..GroupSettings::default() })
    };
    let create = |settings| Command::CreateGroup(CreateGroup { topic: 1, settings, ..CreateGroup::default() });
    for silent in [create(None), create(settings(None)), create(settings(Some("")))] {
        assert_eq!(dead_letter_resources(&view.registry, &silent), []);
    }
    let configure = ConfigureGroup { topic: 1, settings: settings(Some("audit")), ..ConfigureGroup::default() };
    for naming in [create(settings(Some("audit"))), Command::ConfigureGroup(configure)] {
        assert_eq!(dead_letter_resources(&view.registry, &naming), [Resource::Topic("default", "audit")]);
    }
}

#[test]
fn sharing_a_default_dead_letter_topic_requires_publishing_to_the_other_topic() {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{CreateGroup, GroupRecord};
    let mut state = view(vec![], &[]).registry.to_proto();
    state.topics.push(TopicRecord { id: 2, name: "orders.eu".into(), ..state.topics[0].clone() });
    state.groups.push(GroupRecord { id: 1, topic: 2, name: "billing".into(), ..GroupRecord::default() });
    state.topics.push(TopicRecord { id: 3, name: "orders.eu.west".into(), ..state.topics[0].clone() });
    state.groups.push(GroupRecord { id: 2, topic: 1, name: "eu.old".into(), ..GroupRecord::default() });
    let registry = State::from_proto(state).expect("a good state");
    for (topic, name, others) in [
        (1, "eu.billing", &["orders.eu"][..]),
        (1, "eu.later", &["orders.eu"]),
        (1, "eu.west.billing", &["orders.eu", "orders.eu.west"]),
        (1, "shop.billing", &[]),
        (2, "billing", &[]),
        (2, "old", &["orders"]),
    ] {
        let parks: Vec<Resource> = others.iter().map(|other| Resource::Topic("default", other)).collect();
        let create = Command::CreateGroup(CreateGroup { topic, name: name.into(), ..CreateGroup::default() });
        assert_eq!(dead_letter_resources(&registry, &create), parks, "{name}");
    }
}

#[test]
fn handlers_reply_where_they_are_allowed_to() {
    let roles = vec![role("answer", &[Permission::Publish], [&["default"], &["answers"], &[]])];
    let view = view(roles, &[("answer", "handler:default/orders")]);
    let may = |of, to| {
        check(&view, &Caller::handler("default", of), Permission::Publish, Resource::Topic("default", to)).is_ok()
    };
    assert!(may("orders", "answers") && !may("orders", "payments") && !may("clicks", "answers"));
    // An identity provider can give its groups any name.
    let claims = Claims { groups: vec!["handler:default/orders".into()], until: Millis(i64::MAX), ..Claims::default() };
    let claimant = Caller::authenticated("mallory", Credential::Claims(claims.into()));
    let refusal =
        check(&view, &claimant, Permission::Publish, Resource::Topic("default", "answers")).expect_err("no role");
    assert_eq!(refusal.code(), ErrorCode::PermissionDenied);
}

#[test]
fn a_token_counts_as_long_as_the_registry_has_it() {
    let view = view(vec![], &[("admin", "group:ops")]);
    let carol = |id: &str| Caller::authenticated("carol", Credential::Token(id.into()));
    assert_eq!(check(&view, &carol("7"), Permission::Admin, Resource::Cluster), Ok(()));
    let (code, message) = refusal(check(&view, &carol("8"), Permission::Admin, Resource::Cluster));
    assert!(code == ErrorCode::Unauthenticated && message.contains("was revoked"), "{message}");
    assert!(
        check(&view, &with_certificate("carol"), Permission::Admin, Resource::Cluster).is_err(),
        "groups are the token's"
    );
}

#[test]
fn a_token_is_valid_until_it_expires() {
    let mut view = view(vec![], &[("admin", "group:ops")]);
    let mut state = view.registry.to_proto();
    state.tokens[0].expires_ms = 1_797_750_000_000;
    view.registry = Arc::new(State::from_proto(state).expect("a good state"));
    let carol = Caller::authenticated("carol", Credential::Token("7".into()));
    view.as_of = Millis(1_797_749_999_999);
    assert_eq!(check(&view, &carol, Permission::Admin, Resource::Cluster), Ok(()));
    view.as_of = Millis(1_797_750_000_000);
    let (code, message) = refusal(check(&view, &carol, Permission::Admin, Resource::Cluster));
    let words = "the token 7 of carol expired at 2026-12-20T07:00:00Z";
    assert!(code == ErrorCode::Unauthenticated && message.contains(words), "{message}");
    assert_eq!(refusal(check_metadata(&view, &carol, MetadataScope::Everything)).0, ErrorCode::Unauthenticated);
}

#[test]
fn provider_claims_grant_group_roles_until_they_expire() {
    let mut view = view(vec![], &[("admin", "group:ops")]);
    let of = |groups: &[&str]| {
        Caller::authenticated(
            "erin",
            Credential::Claims(Arc::new(Claims { groups: texts(groups), until: Millis(10), ..Claims::default() })),
        )
    };
    view.as_of = Millis(9);
    assert_eq!(check(&view, &of(&["staff", "ops"]), Permission::Admin, Resource::Cluster), Ok(()));
    assert_eq!(
        refusal(check(&view, &of(&["staff"]), Permission::Admin, Resource::Cluster)).0,
        ErrorCode::PermissionDenied
    );
    view.as_of = Millis(10);
    let (code, message) = refusal(check(&view, &of(&["ops"]), Permission::Admin, Resource::Cluster));
    assert!(code == ErrorCode::Unauthenticated && message.contains("has expired"), "{message}");
}

#[test]
fn a_token_authenticates_only_with_its_secret() {
    let text = Token::write(0xabc, &[5; 32]);
    assert!(is_token(&text) && !is_token("eyJhbGciOi"));
    let record = Token::read(&text).expect("its form is right").record("dave".into(), vec![]);
    assert!(!format!("{record:?}").contains(&text[22..]), "the registry does not have the secret");
    let state = RegistryState { tokens: vec![record], ..RegistryState::default() };
    let state = State::from_proto(state).expect("a good state");
    let holder = Token::read(&text).expect("its form is right").authenticate(&state).expect("it is known");
    assert_eq!((&*holder.principal, &holder.credential), ("dave", &Credential::Token("0000000000000abc".into())));
    let other = Token::write(0xabc, &[6; 32]);
    let refused = Token::read(&other).expect("its form is right").authenticate(&state).expect_err("another secret");
    assert_eq!(refused.code(), ErrorCode::Unauthenticated);
    for wrong in ["", "weft_", "weft_1_2", &text[1..], &text[..85], &text.to_uppercase(), &format!("{text}0")] {
        assert!(Token::read(wrong).is_none(), "{wrong}");
    }
}

#[test]
fn audit_descriptions_contain_no_secrets() {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{PutToken, RevokeToken};
    let view = view(vec![], &[]);
    let text = Token::write(0xabc, &[5; 32]);
    let token = Token::read(&text).expect("its form is right").record("dave".into(), vec![]);
    let made = Command::PutToken(PutToken { token: Some(token) });
    let described = (audit_action(&made), audit_object(&view.registry, &made));
    assert_eq!(described, ("create token", "token 0000000000000abc of dave".to_owned()));
    let revoked = Command::RevokeToken(RevokeToken { id: "7".into(), last: false });
    assert_eq!(audit_object(&view.registry, &revoked), "token 7 of carol");
}

#[test]
fn commands_require_permission_on_their_resource() {
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{CreateGroup, CreateTopic, GrantRole, SetSchema};
    let view = view(vec![], &[]);
    let needs =
        |command: &Command| required_permission(&view.registry, command).map(|(wants, on)| (wants, on.to_string()));
    let create = CreateTopic { name: "new".into(), ..CreateTopic::default() };
    assert_eq!(needs(&Command::CreateTopic(create)), Some((Permission::Admin, "topic \"default/new\"".into())));
    let group = |topic| Command::CreateGroup(CreateGroup { topic, ..CreateGroup::default() });
    assert_eq!(needs(&group(1)), Some((Permission::Subscribe, "topic \"default/orders\"".into())));
    assert_eq!(needs(&group(2)), None);
    let schema = Command::SetSchema(SetSchema { topic: 1, ..SetSchema::default() });
    assert_eq!(needs(&schema).map(|(wants, _)| wants), Some(Permission::Admin));
    assert_eq!(needs(&Command::GrantRole(GrantRole::default())), Some((Permission::Admin, "the cluster".into())));
}

/// Literal names. `PATTERNS` lists which of them each pattern matches, independently of the glob code.
const NAMES: [&str; 3] = ["a", "ab", "b"];
const PATTERNS: [(&str, [bool; 3]); 4] =
    [("a", [true, false, false]), ("a*", [true, true, false]), ("*b", [false, true, true]), ("*", [true; 3])];

prop_compose! {
    fn a_role()(
        allows in subsequence(ALL.to_vec(), 1..=3),
        namespaces in subsequence(vec![0_usize, 1, 2, 3], 1..=2),
        topics in subsequence(vec![0_usize, 1, 2, 3], 0..=2),
        services in subsequence(vec![0_usize, 1, 2, 3], 0..=1),
    ) -> (Vec<Permission>, [Vec<usize>; 3]) {
        (allows, [namespaces, topics, services])
    }
}

proptest! {
    #[test]
    fn the_decision_is_that_of_the_model(
        made in prop::collection::vec((a_role(), subsequence(vec!["alice", "bob", "group:ops", "anonymous"], 0..=2)), 0..4),
        who in 0..4_usize,
        wants in prop::sample::select(ALL.to_vec()),
        (kind, namespace, name) in (0..3_usize, 0..3_usize, 0..3_usize),
    ) {
        let caller = match who {
            0 => Caller::anonymous(),
            1 => with_certificate("alice"),
            2 => with_certificate("bob"),
            _ => Caller::authenticated("carol", Credential::Token("7".into())),
        };
        let holds = [vec!["anonymous"], vec!["alice", "anonymous"], vec!["bob", "anonymous"], vec!["carol", "group:ops", "anonymous"]];
        let names: Vec<String> = (0..made.len()).map(|number| format!("r{number}")).collect();
        let pattern = |chosen: &Vec<usize>| chosen.iter().map(|at| PATTERNS[*at].0).collect::<Vec<_>>();
        let roles = made.iter().zip(&names).map(|(((allows, about), _), name)| {
            let about = about.each_ref().map(pattern);
            role(name, allows, about.each_ref().map(Vec::as_slice))
        });
        let grants = made.iter().zip(&names).flat_map(|((_, to), name)| to.iter().map(move |to| (name.as_str(), *to)));
        let view = view(roles.collect(), &grants.collect::<Vec<_>>());
        let on = match kind {
            0 => Resource::Topic(NAMES[namespace], NAMES[name]),
            1 => Resource::Service(NAMES[namespace], NAMES[name]),
            _ => Resource::Cluster,
        };
        let fits = |chosen: &[usize], name: usize| chosen.iter().any(|at| PATTERNS[*at].1[name]);
        let expected = made.iter().any(|((allows, [namespaces, topics, services]), to)| {
            let all = topics.is_empty() && services.is_empty();
            let about = match kind {
                0 => fits(namespaces, namespace) && (all || fits(topics, name)),
                1 => fits(namespaces, namespace) && (all || fits(services, name)),
                _ => all && namespaces.contains(&3),
            };
            allows.contains(&wants) && about && to.iter().any(|to| holds[who].contains(to))
        });
        prop_assert_eq!(check(&view, &caller, wants, on).is_ok(), expected);
    }
}

#[test]
fn a_stale_registry_permits_no_call_or_change() {
    let mut view = view(vec![role("all", &ALL, [&["*"], &["*"], &["*"]])], &[("all", "carol")]);
    let carol = Caller { principal: "carol".into(), credential: Credential::Certificate, ..Caller::anonymous() };
    let target = crate::policy::CallTarget { service: "shop.Cart", method: "Get", path: "" };
    let outcomes = |view: &ClusterView| {
        let call = check_call(view, &carol, "default", "shop.Cart", &target);
        let change = check(view, &carol, Permission::Admin, Resource::Topic("default", "orders"));
        [call, change].map(|outcome| outcome.map_err(|error| error.code()))
    };
    assert_eq!(outcomes(&view), [Ok(()); 2]);

    let report = weft_proto::internal::v1::NodeHealth { is_registry_stale: true, ..Default::default() };
    view.health.reports = Arc::new([(view.me, Arc::new(report))].into());
    assert_eq!(outcomes(&view), [Err(ErrorCode::NotReady); 2]);
}
