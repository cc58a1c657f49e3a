//! Applies ObjectSets to a registry in memory, beside the objects of an administrator and of another team.

use serde_json::json;
use weft_common::rng::SeededRng;
use weft_declarative::{keys_of, render_document};

use super::super::resource::kind_keys;
use super::super::snapshot::empty_registry;
use super::super::{export, groups, roles, schemas, services, topics};
use super::*;

const OTHERS: &str = "
topics = [{name = 'orders', namespace = 'bank'}, {name = 'orders', namespace = 'default'}, {name = 'manual'}]
groups = [{topic = 'manual', name = 'by-hand'}]
services = [
    {name = 'http:web', namespace = 'bank', aliases = ['web.bank:80']},
    {name = 'http:site', aliases = ['site.example:80'], balance = 'random', methods = {'/open' = {public = true}}},
]
roles = [
    {name = 'bank.teller', allows = ['call'], namespaces = ['bank'], granted_to = ['tom']},
    {name = 'shop.auditor', allows = ['subscribe'], namespaces = ['*'], granted_to = ['ann']},
]";

struct Shop {
    registry: State,
    /// The status of each set.
    owned: BTreeMap<&'static str, Vec<OwnedObject>>,
    foreign_specs: Vec<Json>,
    consumers: PruneRules,
    is_deleted: bool,
    is_applied: bool,
}

fn snapshot(registry: &State) -> Snapshot {
    Snapshot { registry: registry.clone(), schedule_interval_ms_min: 0, omissions: Vec::new() }
}

impl Shop {
    fn new() -> Shop {
        let registry = State::from_proto(empty_registry(6)).unwrap();
        let mut shop = Shop {
            registry,
            owned: BTreeMap::new(),
            foreign_specs: Vec::new(),
            consumers: PruneRules::default(),
            is_deleted: false,
            is_applied: false,
        };
        shop.administer(OTHERS);
        shop
    }

    fn administer(&mut self, text: &str) {
        let file = InputFile { name: "f".into(), directory: ".".into(), text: text.into() };
        let manifest =
            Manifest::parse(&[file], NamespaceRules { default: "shop", is_explicit: false, is_strict: false });
        let options = PlanOptions { allow_empty_subsets: false, prune: None, environment: &|_| None };
        self.registry = Plan::new(&manifest.unwrap(), snapshot(&self.registry), &options).unwrap().registry;
    }

    /// Returns the headings of the changes.
    fn apply(&mut self, name: &'static str, spec: &Json) -> Result<Vec<String>, String> {
        let owned = self.owned.get(name).cloned().unwrap_or_default();
        let others = self.owned.iter().filter(|(set, _)| **set != name);
        let foreign: Vec<_> =
            others.flat_map(|(set, objects)| objects.iter().map(|it| (set.to_string(), it.clone()))).collect();
        let Shop { is_deleted, is_applied, .. } = *self;
        let set = ObjectSet {
            namespace: "shop",
            spec,
            is_deleted,
            is_applied,
            owned: &owned,
            foreign: &foreign,
            foreign_specs: &self.foreign_specs,
        };
        let planned = set.document().and_then(|it| set.plan_with(it, snapshot(&self.registry), self.consumers.clone()));
        let planned = planned.map_err(|failure| failure.message)?;

        for command in planned.plan.changes.iter().flat_map(|change| &change.commands) {
            rehearse(&mut self.registry, command.clone()).unwrap();
        }
        self.owned.insert(name, planned.owned);
        Ok(planned.plan.changes.iter().map(|change| report::change_lines(change)[0].replace(" in shop", "")).collect())
    }

    fn export(&self, namespace: &str, with_roles: bool) -> String {
        let kinds = kind_keys().into_iter().filter(|kind| with_roles || *kind != ROLES).collect();
        render_document(&export::document(&self.registry, &kinds, namespace, false))
    }
}

fn all_kinds() -> Json {
    json!({
        "topics": [{"name": "orders", "partitions": 2}],
        "schemas": [{"topic": "orders", "definition": r#"{"type": "object"}"#}],
        "groups": [{"topic": "orders", "name": "billing"}, {"topic": "manual", "name": "reports"}],
        "services": [{"name": "shop.Cart", "timeout": "2s"}, {"name": "http:site", "methods": {"/cart": {"timeout": "1s"}}}],
        "roles": [{"name": "front", "allows": ["publish"], "granted_to": ["alice"]}],
    })
}

/// Specs that reach beyond the namespace, each with a part of its error.
fn escapes() -> Vec<(Json, &'static str)> {
    let role = |key: &str, value: Json| {
        let mut role = json!({"name": "r", "allows": ["call"]});
        role[key] = value;
        json!({"roles": [role]})
    };
    let service = |key: &str, value: Json| json!({"services": [{"name": "http:web", key: value}]});
    vec![
        (json!({"namespace": "bank"}), "spec.namespace"),
        (json!({"topics": [{"name": "orders", "namespace": "bank"}]}), "spec.topics[0].namespace: "),
        (json!({"groups": [{"topic": "orders", "name": "g", "namespace": "*"}]}), "its own namespace"),
        (json!({"groups": [{"topic": "orders", "name": "g"}]}), "does not exist"),
        (
            json!({"groups": [{"topic": "manual", "name": "g", "dead_letter_topic": "bank/orders"}]}),
            "dead-letter topic",
        ),
        (
            json!({"groups": [{"topic": "manual", "name": "g", "dead_letter_topic": "_weft.queue.http.site"}]}),
            "Weft itself",
        ),
        (json!({"topics": [{"name": "_weft.mirror.main"}]}), "Weft itself"),
        (json!({"schemas": [{"topic": "manual", "file": "Cargo.toml"}]}), "cannot read files"),
        (
            json!({"handlers": [{"topic": "manual", "group": "g", "target": "http://a", "query_env": "WEBHOOK_A"}]}),
            "has only the lists",
        ),
        (json!({"quotas": [{"topics_max": 1000}]}), "has only the lists"),
        (json!({"schedules": []}), "has only the lists"),
        (json!({"topic": []}), "did you mean `topics`"),
        (service("descriptors_file", json!("Cargo.toml")), "descriptors_file: an ObjectSet can"),
        (service("aliases", json!(["web.bank:80"])), "only an administrator"),
        (service("public", json!(true)), "only an administrator"),
        (service("methods", json!({"/": {"public": true}})), "only an administrator"),
        (service("routes", json!(["http://web.bank/"])), "routes: an ObjectSet can"),
        (service("grpc_services", json!(["bank.Vault"])), "grpc_services: an ObjectSet can"),
        (role("namespaces", json!(["shop", "bank"])), "its own namespace"),
        (role("namespaces", json!("*")), "its own namespace"),
        (role("allows", json!(["call", "admin"])), "can grant only"),
        (role("allows", json!("call, admin")), "can grant only"),
        (role("allows", json!([5])), "expected text"),
        (role("granted_to", json!(["anonymous"])), "only an administrator"),
        (role("name", json!("auditor")), "applies to other namespaces"),
    ]
}

#[test]
fn rejects_whatever_reaches_beyond_the_namespace() {
    for (spec, expected) in escapes() {
        let result = Shop::new().apply("a", &spec);
        assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{spec}: {result:?}");
    }
    let error = confine::document("default", &json!({})).unwrap_err();
    assert!(error.message.contains("use another namespace"), "{error:?}");
}

#[test]
fn rejects_every_key_that_names_a_file_or_a_variable() {
    let keys = [
        (TOPICS, keys_of::<topics::TopicEntry>()),
        (SCHEMAS, keys_of::<schemas::SchemaEntry>()),
        (GROUPS, keys_of::<groups::GroupEntry>()),
        (SERVICES, keys_of::<services::ServiceEntry>()),
        (ROLES, keys_of::<roles::RoleEntry>()),
    ];
    assert_eq!(keys.each_ref().map(|(kind, _)| *kind), KINDS);
    for (kind, keys) in keys {
        for key in keys.into_iter().filter(|key| ["file", "path", "env"].iter().any(|word| key.contains(word))) {
            assert!(confine::document("shop", &json!({kind: [{"name": "a", key: "a"}]})).is_err(), "{kind}.{key}");
        }
    }
}

#[test]
fn roles_are_qualified_and_their_grants_follow_the_spec() {
    let mut shop = Shop::new();
    let spec = |grantee: &str| json!({"roles": [{"name": "admin", "allows": ["call"], "granted_to": [grantee]}]});
    assert_eq!(shop.apply("a", &spec("alice")).unwrap(), ["+ role shop.admin"]);
    assert_eq!(shop.registry.role("shop.admin").unwrap().namespaces, ["shop"]);
    shop.apply("a", &spec("bob")).unwrap();
    let grantees: Vec<_> = shop.registry.grants().filter(|it| it.role == "shop.admin").map(|it| it.to).collect();
    assert_eq!(grantees, ["bob"]);
}

#[test]
fn prunes_only_its_own_objects() {
    let mut shop = Shop::new();
    shop.apply("b", &json!({"topics": [{"name": "sibling"}], "roles": [{"name": "b", "allows": ["call"]}]})).unwrap();
    let before = shop.export("*", true);
    assert_eq!(shop.apply("a", &all_kinds()).unwrap().len(), 7);
    assert_eq!(shop.apply("a", &all_kinds()).unwrap(), [""; 0]);

    shop.apply("a", &json!({"deleteTopics": true})).unwrap();
    assert_eq!(shop.export("*", true), before);
    assert_eq!(shop.owned["a"], []);
}

#[test]
fn a_removed_topic_is_kept_whole_and_released() {
    let mut shop = Shop::new();
    shop.apply("a", &all_kinds()).unwrap();
    let expected = ["- group manual/reports", "- role shop.front", "- service http:site", "- service shop.Cart"];
    assert_eq!(shop.apply("a", &json!({})).unwrap(), expected);
    assert_eq!(shop.apply("a", &json!({"deleteTopics": true})).unwrap(), [""; 0]);
    assert_eq!(shop.apply("b", &json!({"topics": [{"name": "orders"}]})).unwrap(), [""; 0]);
}

#[test]
fn deleting_a_set_keeps_events_and_offsets_unless_it_says_otherwise() {
    for (deletes_topics, deletions) in [(false, 3), (true, 7)] {
        let mut shop = Shop::new();
        shop.apply("a", &all_kinds()).unwrap();
        shop.is_deleted = true;
        let changes = shop.apply("a", &json!({"deleteTopics": deletes_topics, "invalid": 1})).unwrap();
        assert_eq!(changes.len(), deletions, "{changes:?}");
        assert_eq!(shop.registry.topic("shop", "orders").is_none(), deletes_topics);
        assert_eq!(shop.owned["a"], []);
    }
}

#[test]
fn objects_in_use_are_deleted_later() {
    let mut shop = Shop::new();
    shop.apply("a", &all_kinds()).unwrap();
    shop.consumers.consumed_groups.insert(ObjectId {
        kind: GROUPS,
        namespace: "shop".into(),
        name: "orders/billing".into(),
    });
    shop.apply("a", &json!({"deleteTopics": true})).unwrap();
    assert_eq!(Vec::from_iter(shop.owned["a"].iter().map(|it| &it.name)), ["orders/billing", "orders", "orders"]);

    shop.consumers.consumed_groups.clear();
    assert!(shop.apply("a", &json!({"deleteTopics": true})).unwrap().contains(&"- topic orders".to_owned()));
}

#[test]
fn a_set_cannot_take_or_delete_the_objects_of_another() {
    let mut shop = Shop::new();
    shop.apply("a", &json!({"topics": [{"name": "orders"}]})).unwrap();
    let error = shop.apply("b", &json!({"topics": [{"name": "orders"}]})).unwrap_err();
    assert!(error.contains("belongs to the ObjectSet a"), "{error}");

    shop.apply("b", &json!({"groups": [{"topic": "orders", "name": "g"}]})).unwrap();
    assert_eq!(shop.apply("a", &json!({"deleteTopics": true})).unwrap(), [""; 0]);
}

#[test]
fn an_edited_status_reaches_no_other_namespace() {
    let mut shop = Shop::new();
    let claims =
        [(ROLES, "bank.teller"), (ROLES, "shop.auditor"), (ROLES, "admin"), (TOPICS, "orders"), ("quotas", "")];
    let claims = claims.map(|(kind, name)| OwnedObject { kind: kind.into(), name: name.into(), settings: Vec::new() });
    shop.owned.insert("a", claims.into());
    assert_eq!(shop.apply("a", &json!({"deleteTopics": true})).unwrap(), [""; 0]);
}

#[test]
fn a_set_controls_only_the_settings_that_it_names() {
    let mut shop = Shop::new();
    let spec = json!({"services": [{"name": "http:site", "timeout": "2s", "methods": {"/cart": {"timeout": "1s"}}}]});
    shop.apply("a", &spec).unwrap();
    let exported = shop.export("shop", false);
    for part in ["site.example:80", "random", "public = true", "\"2s\"", "\"1s\""] {
        assert!(exported.contains(part), "{part}: {exported}");
    }
    shop.apply("a", &json!({"services": [{"name": "http:site", "timeout": "2s"}]})).unwrap();
    assert!(!shop.export("shop", false).contains("/cart"));

    // An annotation overrides the setting.
    shop.administer("services = [{name = 'http:site', timeout = '9s'}]");
    shop.is_applied = true;
    assert_eq!(shop.apply("a", &json!({"services": [{"name": "http:site", "timeout": "2s"}]})).unwrap(), [""; 0]);
}

/// Collects every key and value of a tree.
fn collect_parts(value: &Json, keys: &mut Vec<String>, values: &mut Vec<Json>) {
    values.push(value.clone());
    keys.extend(confine::members(value).map(|(key, _)| key.clone()));
    for child in confine::members(value).map(|(_, child)| child).chain(value.as_array().into_iter().flatten()) {
        collect_parts(child, keys, values);
    }
}

#[test]
fn no_mixture_of_valid_and_escaping_entries_changes_what_others_own() {
    let mut keys = Vec::new();
    let mut values = vec![Json::Null];
    for spec in escapes().into_iter().map(|(spec, _)| spec).chain([all_kinds()]) {
        collect_parts(&spec, &mut keys, &mut values);
    }
    let others = |shop: &Shop| {
        let roles: Vec<_> = shop.registry.roles().filter(|role| role.namespaces != ["shop"]).cloned().collect();
        let grants =
            shop.registry.grants().filter(|it| it.to == "anonymous" || roles.iter().any(|role| role.name == it.role));
        let exposure =
            shop.export("shop", false).lines().filter(|it| it.contains("public") || it.contains("aliases")).count();
        (shop.export("bank", false), shop.export("default", false), grants.collect::<Vec<_>>(), roles, exposure)
    };
    let mut shop = Shop::new();
    let before = others(&shop);
    let mut accepted = 0;
    for seed in 0..2_000 {
        let mut rng = SeededRng::new(seed);
        let mut pick = |count: usize| rng.below(count as u64) as usize;
        let mut spec = all_kinds();
        spec["deleteTopics"] = (seed % 2 == 0).into();
        spec[KINDS[pick(KINDS.len())]][0][&keys[pick(keys.len())]] = values[pick(values.len())].clone();
        accepted += usize::from(shop.apply("a", &spec).is_ok());
        assert_eq!(others(&shop), before, "{spec}");
    }
    assert!(accepted > 50, "only {accepted} specs were valid");
}

#[test]
fn a_group_moves_to_another_set_without_being_deleted() {
    let mut shop = Shop::new();
    let group = json!({"groups": [{"topic": "manual", "name": "reports"}]});
    shop.apply("a", &group).unwrap();
    shop.foreign_specs.push(group.clone());
    assert_eq!(shop.apply("a", &json!({})).unwrap(), [""; 0]);
    shop.foreign_specs.clear();
    assert_eq!(shop.apply("b", &group).unwrap(), [""; 0]);
    assert_eq!(shop.apply("b", &json!({})).unwrap(), ["- group manual/reports"]);
}
