//! What `--prune` deletes, and what it keeps.

use weft_proto::internal::v1::InstanceRecord;

use super::super::manifest::ObjectId;
use super::*;

const ORDERS: &str = "[[topics]]\nname = 'orders'\n";

fn rules(deletes_topics: bool) -> PruneRules {
    PruneRules { deletes_topics, includes_roles: true, ..PruneRules::default() }
}

/// Returns the deleted objects, and checks that a second run deletes nothing.
fn prune(cluster: &mut Cluster, text: &str, rules: &PruneRules) -> Vec<String> {
    let mut deleted = || -> Vec<String> {
        let printed = cluster.apply_with(text, Some(rules.clone())).unwrap();
        printed.lines().filter_map(|line| line.strip_prefix("- ")).map(str::to_owned).collect()
    };
    let first = deleted();
    assert_eq!(deleted(), Vec::<String>::new());
    first
}

#[test]
fn the_export_prunes_nothing_and_an_empty_namespace_everything() {
    let mut cluster = Cluster::with(ALL_KINDS);
    assert_eq!(cluster.apply_with(ALL_KINDS, Some(rules(true))), Ok(String::new()));
    prune(&mut cluster, "namespace = 'default'\nquotas = []\nroles = []", &rules(true));
    assert_eq!(cluster.export("*"), "[[roles]]\nname = \"admin\"\ngranted_to = [\"group:operators\"]\n");
}

#[test]
fn topics_quotas_roles_and_other_namespaces_are_kept_unless_requested() {
    let mut cluster = Cluster::with(&format!("{ALL_KINDS}\n---\nnamespace = 'shop'\n{ORDERS}"));
    let deleted = prune(&mut cluster, "[[topics]]\nname = 'prices'", &rules(false));
    let expected = "schedule close, schedule nightly, handler orders/billing, handler orders/mail, service counter, \
                    service http:site, service shop.Cart, service thrift:Stock";
    assert_eq!(deleted.join(", "), expected);

    let orders = ObjectId { kind: "topics", namespace: "default".into(), name: "orders".into() };
    let with_kafka_consumers = PruneRules { kafka_topics: [orders].into(), ..rules(true) };
    assert_eq!(prune(&mut cluster, "[[topics]]\nname = 'prices'", &with_kafka_consumers), Vec::<String>::new());

    let deleted = prune(&mut cluster, "[[topics]]\nname = 'prices'", &rules(true));
    assert_eq!(deleted, ["group orders/billing", "group orders/mail", "schema orders", "topic orders"]);
    assert!(cluster.registry.topic("shop", "orders").is_some());

    let one_namespace = PruneRules { includes_roles: false, ..rules(false) };
    assert_eq!(
        prune(&mut cluster, "namespace = 'default'\nquotas = []\nroles = []", &one_namespace),
        ["quota of default"]
    );
}

#[test]
fn objects_that_remaining_ones_need_are_kept() {
    let groups = |topic: &str, name: &str| format!("[[groups]]\ntopic = '{topic}'\nname = '{name}'\n");
    let mut text = ORDERS.to_owned();
    for name in ["bound", "busy", "old"] {
        let parked = format!("orders.{name}.parked");
        text += &format!("{}[[topics]]\nname = '{parked}'\n{}", groups("orders", name), groups(&parked, name));
    }
    let mut cluster = Cluster::with(&text);
    let busy = ObjectId { kind: "groups", namespace: "default".into(), name: "orders/busy".into() };
    let rules = PruneRules { consumed_groups: [busy].into(), ..rules(true) };
    let handler = "[[handlers]]\ntopic = 'orders'\ngroup = 'bound'\ntarget = 'a.B/Handle'";
    let expected = ["group orders/old", "group orders.old.parked/old", "topic orders.old.parked"];
    assert_eq!(prune(&mut cluster, handler, &rules), expected);
    assert_eq!(prune(&mut cluster, "namespace = 'default'", &rules), ["handler orders/bound"]);
}

#[test]
fn instances_stay_and_discovered_services_keep_their_settings() {
    let mut state = Cluster::with("services = [{ name = 'a.A', timeout = '1s' }, { name = 'b.B', timeout = '1s' }]")
        .registry
        .to_proto();
    for (id, service, key) in [(1, "a.A", "version"), (2, "b.B", "weft.dev/kubernetes")] {
        state.instances.push(InstanceRecord {
            id,
            namespace: "default".into(),
            service: service.into(),
            address: "10.0.0.1:80".into(),
            metadata: [(key.into(), "x".into())].into(),
            ..InstanceRecord::default()
        });
    }
    state.next_instance_id = 3;
    let mut cluster = Cluster { registry: State::from_proto(state).unwrap(), variable: None };
    assert_eq!(prune(&mut cluster, ORDERS, &rules(false)), ["service a.A"]);
    let timeout_ms = |name: &str| cluster.registry.service("default", name).unwrap().record().timeout_ms;
    assert_eq!([timeout_ms("a.A"), timeout_ms("b.B")], [0, 1_000]);
}

#[test]
fn grants_are_revoked_but_an_administrator_remains() {
    let mut cluster = Cluster::with(ALL_KINDS);
    let roles = "[[roles]]\nname = 'admin'\n[[roles]]\nname = 'storefront'\nallows = 'call'\ngranted_to = 'web'";
    assert_eq!(prune(&mut cluster, roles, &rules(true)), Vec::<String>::new());
    assert_eq!(cluster.registry.grants().map(|grant| grant.to).collect::<Vec<_>>(), ["group:operators", "web"]);

    let mut cluster = Cluster::with("[[roles]]\nname = 'root'\nallows = 'admin'\nnamespaces = '*'\ngranted_to = 'ann'");
    assert!(cluster.apply_with("roles = []", Some(rules(false))).unwrap_err().contains("no administrator left"));
}

#[test]
fn a_teams_file_neither_prunes_nor_reaches_other_namespaces() {
    let role = |name: &str, namespaces: &str| format!("[[roles]]\nname = '{name}'\nallows = ['call']\n{namespaces}\n");
    let scoped = [("old", "shop"), ("ads", "ads"), ("operators", "*")];
    let mut cluster = Cluster::with(&scoped.map(|(name, of)| role(name, &format!("namespaces = ['{of}']"))).concat());
    let of_shop = format!("namespace = 'shop'\n{}", role("new", "namespaces = ['shop']"));
    assert_eq!(prune(&mut cluster, &of_shop, &rules(false)), ["role old"]);

    let unscoped = format!("namespace = 'shop'\n{}", role("other", ""));
    assert!(cluster.apply(&unscoped).is_err_and(|error| error.contains("namespaces = [\"shop\"]")));
    assert_eq!(prune(&mut cluster, "roles = []", &rules(false)), ["role ads", "role new", "role operators"]);
}

#[test]
fn an_omitted_window_is_the_default_of_a_new_topic_and_stays_in_an_existing_one() {
    let mut cluster = Cluster::at_level(7);
    cluster.apply("[[topics]]\nname = 'new'\n[[topics]]\nname = 'off'\ndedup_window = '0s'").unwrap();
    assert_eq!(cluster.apply("[[topics]]\nname = 'off'"), Ok(String::new()));
    let window_ms = |name| cluster.registry.topic("", name).unwrap().dedup_window_ms;
    assert_eq!(["new", "off"].map(window_ms), [120_000, 0]);
    assert!(cluster.export("default").contains("dedup_window = 0"));
}
