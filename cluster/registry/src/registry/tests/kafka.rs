//! Kafka broker IDs and addresses, and Kafka's topic names.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{AnnounceKafkaBroker, GrantRole, RegistryState};
use weft_proto::v1::Grant;

use super::*;

fn at_level_3() -> Log {
    let mut log = Log::bootstrapped();
    log.state.level = Feature::Kafka.level();
    log
}

fn start(id: u64, name: &str, generation: u64) -> Command {
    register(NodeRecord { generation, level_max: Feature::Kafka.level(), ..node(id, name, "a") })
}

fn announce(node: u64, generation: u64) -> Command {
    let address = format!("host{node}:909{generation}");
    Command::AnnounceKafkaBroker(AnnounceKafkaBroker { node, generation, address })
}

fn remove(id: u64) -> Command {
    Command::RemoveNode(RemoveNode { id, reason: String::new() })
}

fn broker(log: &Log, node: u64) -> Option<(u32, &str)> {
    log.state.kafka_broker(NodeId(node)).map(|broker| (broker.id, broker.address.as_str()))
}

#[test]
fn an_id_belongs_to_the_name_and_an_address_to_the_start() {
    Log::bootstrapped().refused_with(announce(1, 1), ErrorCode::FeatureLevel, "level 3");
    let mut log = at_level_3();
    log.ok(announce(3, 1));
    log.ok(announce(2, 1));
    assert_eq!([1, 2, 3].map(|node| broker(&log, node)), [None, Some((2, "host2:9091")), Some((1, "host3:9091"))]);

    log.ok(start(2, "n2", 2));
    assert_eq!(broker(&log, 2), None, "the new start may have no listener");
    log.refused_with(announce(2, 1), ErrorCode::FailedPrecondition, "not its registered start");
    log.ok(announce(2, 2));
    assert_eq!(broker(&log, 2), Some((2, "host2:9092")));

    log.ok(start(7, "n3", 1));
    assert_eq!(broker(&log, 7), None, "the new data directory has the same generation as the old one");
    log.refused_with(announce(3, 1), ErrorCode::NotFound, "no node");
    log.ok(announce(7, 1));
    assert_eq!(broker(&log, 7), Some((1, "host7:9091")));

    log.ok(remove(7));
    log.ok(announce(1, 1));
    assert_eq!(broker(&log, 1), Some((1, "host1:9091")), "the ID of a removed node is free again");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A snapshot loads only if the IDs are distinct and belong to nodes.
    #[test]
    fn ids_are_stable_and_survive_snapshots(steps in prop::collection::vec((0..3, 1..8_u64, 1..5_u64, 1..3_u64), 0..40)) {
        let mut log = at_level_3();
        for (kind, id, name, generation) in steps {
            let before = log.state.clone();
            log.run(match kind {
                0 => start(id, &format!("n{name}"), generation),
                1 => announce(id, generation),
                _ => remove(id),
            });
            for old in before.kafka_brokers.values().filter(|old| log.state.node_by_name(&old.node_name).is_some()) {
                prop_assert_eq!(log.state.kafka_brokers[&old.node_name].id, old.id);
            }
            prop_assert_eq!(State::from_proto(log.state.to_proto()), Ok(log.state.clone()));
        }
    }
}

#[test]
fn the_format_of_brokers_does_not_change() {
    let mut log = at_level_3();
    log.ok(announce(2, 1));
    let state = RegistryState { kafka_brokers: log.state.to_proto().kafka_brokers, ..RegistryState::default() };
    let command = crate::registry::command(announce(2, 1));
    weft_fuzz::golden("registry-kafka-brokers", &[command.encode_to_vec(), state.encode_to_vec()].concat());
}

#[test]
fn kafka_topic_names_require_level_3_wherever_they_are_stored() {
    for name in ["_schemas", ".hidden", "-dash", &"t".repeat(129), &"t".repeat(249)] {
        let settings = Some(GroupSettings { dead_letter_topic: Some(name.into()), ..GroupSettings::default() });
        let grant = Grant { role: ADMIN.into(), to: format!("handler:default/{name}") };
        let commands = [
            create(name, 1),
            Command::ConfigureGroup(ConfigureGroup { topic: 1, name: "g".into(), settings }),
            Command::GrantRole(GrantRole { grant: Some(grant), undo: false }),
        ];
        let mut log = Log::bootstrapped();
        log.ok(create("orders", 1));
        log.ok(group(1, "g"));
        for command in commands {
            log.state.level = 2;
            log.refused_with(command.clone(), ErrorCode::FeatureLevel, "level 3");
            log.state.level = Feature::Kafka.level();
            log.ok(command);
        }
    }
}

#[test]
fn default_dead_letter_topics_have_valid_names() {
    let group = GroupRecord { id: 7, name: "g".into(), ..GroupRecord::default() };
    let long = "t".repeat(240);
    for (topic, expected) in [
        ("_schemas", "_schemas.g.parked"),
        (&"t".repeat(128), "group-7.parked"),
        (&long, &format!("{long}.g.parked")),
        (&"t".repeat(241), "group-7.parked"),
    ] {
        assert_eq!(dead_letter_topic(topic, &group), expected);
    }
}
