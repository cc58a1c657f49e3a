//! Golden bytes and fuzz tests of the registry's log entries and state.

use weft_fuzz::golden;
use weft_proto::internal::v1::{
    ConfigureService, CreateSchedule, DeleteSchedule, DrainNode, EdgesLost, GroupRecord, InstanceFlip, InstanceHealth,
    InstanceRecord, LogId, PauseSchedule, ProducerRecord, PutInstance, Recover, RegistryState, RehomeInstances,
    Rehomed, RemoveInstance, ReplicaRecord, ScheduleRecord, ServiceRecord, ShardRecord, TopicRecord,
};
use weft_proto::v1::health_check::Kind;
use weft_proto::v1::schedule::When;
use weft_proto::v1::{Cron, Event, HealthCheck, Schedule, ThriftInstance};

use super::*;

/// Returns group settings with many fields set.
fn settings() -> GroupSettings {
    GroupSettings {
        ack_deadline_ms: Some(5_000),
        max_deliveries: Some(5),
        backoff_first_ms: Some(200),
        backoff_max_ms: Some(9_000),
        backoff_factor: Some(3),
        backoff_jitter: Some(0.25),
        max_in_flight: Some(70),
        order: Some(2),
        paused: Some(true),
        dead_letter_topic: Some("parked".into()),
        ..GroupSettings::default()
    }
}

/// One command of each kind, with all its fields.
fn commands() -> Vec<Command> {
    let node = NodeRecord {
        id: 9,
        name: "n9".into(),
        zone: "b".into(),
        generation: 3,
        client_address: "h9:7400".into(),
        peer_address: "h9:7401".into(),
        weight: 100,
        version: "0.1.0".into(),
        level_max: 1,
        registry_replica_id: 4,
        start: 77,
        registry_votes: true,
        ..Default::default()
    };
    let check = HealthCheck { interval_ms: 2_000, timeout_ms: 500, kind: Some(Kind::Tcp(true)), ..Default::default() };
    let instance = InstanceRecord {
        id: 3,
        namespace: "default".into(),
        service: "shop".into(),
        home: 9,
        address: "h:80".into(),
        tls: true,
        tls_ca_pem: "pem".into(),
        tls_name: "shop.example".into(),
        weight: 50,
        zone: "b".into(),
        metadata: [("v".into(), "2".into())].into(),
        check: Some(check),
        ttl_ms: 10_000,
        healthy: true,
        reason: "r".into(),
        registered_ms: 6,
        ..InstanceRecord::default()
    };
    let namespace = "default".to_owned();
    let service = "shop".to_owned();
    let grpc_services = vec!["shop.Cart".to_owned()];
    vec![
        Command::Bootstrap(Bootstrap {
            cluster_id: 77,
            shards: 8,
            replication: 3,
            nodes: vec![node.clone()],
            level: 1,
        }),
        register(node),
        Command::RemoveNode(RemoveNode { id: 9, reason: "gone".into() }),
        Command::CreateTopic(CreateTopic {
            namespace: namespace.clone(),
            name: "orders".into(),
            partitions: 4,
            event_bytes_max: 1 << 20,
            pool: "p".into(),
            ..CreateTopic::default()
        }),
        Command::DeleteTopic(DeleteTopic { namespace: namespace.clone(), name: "orders".into(), id: None }),
        producer("p"),
        Command::CreateGroup(CreateGroup {
            topic: 1,
            name: "g".into(),
            start: 1,
            settings: Some(settings()),
            ..CreateGroup::default()
        }),
        Command::ConfigureGroup(ConfigureGroup { topic: 1, name: "g".into(), settings: Some(settings()) }),
        plan(2, &[(1, &[9, 8])]),
        Command::ShardMoved(ShardMoved { shard: 1, replica_ids: vec![5, 6] }),
        Command::SetFeatureLevel(SetFeatureLevel { level: 2 }),
        Command::PutInstance(PutInstance {
            namespace: namespace.clone(),
            service: service.clone(),
            grpc_services,
            instance: Some(instance),
        }),
        Command::RemoveInstance(RemoveInstance { id: 3, home: 9, reason: "left".into(), registered_ms: 6 }),
        Command::InstanceHealth(InstanceHealth {
            home: 9,
            flips: vec![InstanceFlip { id: 3, healthy: true, reason: "r".into(), is_busy: false }],
        }),
        Command::RehomeInstances(RehomeInstances { from: 9, rehomed: vec![Rehomed { id: 3, home: 8 }] }),
        Command::ConfigureService(ConfigureService {
            namespace,
            service,
            balance: 1,
            idempotent_methods: vec!["shop.Cart/Get".into()],
            set_idempotent_methods: true,
            ..ConfigureService::default()
        }),
        Command::ReplaceReplica(ReplaceReplica { group: 1, replica_id: 2 }),
        Command::DeleteGroup(DeleteGroup { topic: 1, name: "g".into() }),
        Command::PreferLeader(PreferLeader { shard: 1, node: 9 }),
        Command::PlanSeats(PlanSeats { present: vec![9], nodes: vec![8, 9] }),
        Command::SeatsTaken(SeatsTaken { replica_ids: vec![4, 5] }),
    ]
}

/// Returns the commands that change the set of nodes.
fn of_growth() -> Vec<Command> {
    vec![
        Command::DrainNode(DrainNode { id: 9, undo: true, successor: "n10".into() }),
        Command::Recover(Recover {
            cluster_id: 78,
            offset_floor: 0,
            nodes: vec![1, 9],
            registry: 1,
            registry_replica_id: 4,
            shards: vec![ShardRecord {
                shard: 1,
                replicas: vec![ReplicaRecord { replica_id: 5, node: 9 }],
                ..Default::default()
            }],
        }),
        Command::CreateSchedule(CreateSchedule { topic: 1, schedule: Some(schedule()) }),
        Command::PauseSchedule(PauseSchedule { namespace: "default".into(), name: "nightly".into(), paused: true }),
        Command::DeleteSchedule(DeleteSchedule { namespace: "default".into(), name: "nightly".into() }),
    ]
}

fn schedule() -> Schedule {
    Schedule {
        name: "nightly".into(),
        namespace: "default".into(),
        topic: "orders".into(),
        when: Some(When::Cron(Cron { expression: "0 2 * * *".into(), time_zone: "Europe/Zurich".into() })),
        event: Some(Event { key: "k".into(), ..Event::default() }),
        catch_up: 3,
        catch_up_max: 5,
        paused: true,
        created_ms: 7,
    }
}

/// Pins the stored format of schedules.
#[test]
fn schedules_do_not_change() {
    let record = ScheduleRecord { id: 3, topic: 1, schedule: Some(schedule()), since_ms: 8, partitions: 0 };
    let state = RegistryState { schedules: vec![record], next_schedule_id: 4, ..RegistryState::default() };
    let commands = of_growth().into_iter().skip(2).map(entry).collect::<Vec<_>>().concat();
    golden("registry-schedules", &[commands, state.encode_to_vec()].concat());
}

fn entry(command: Command) -> Vec<u8> {
    let command = RegistryCommand { level: 1, command: Some(command), id: 0 };
    RegistryEntry { log_time_ms: 5_000, command: Some(command) }.encode_to_vec()
}

/// Returns a registry with records of many kinds.
fn busy() -> Log {
    let mut log = Log::bootstrapped();
    log.ok(create("orders", 4));
    log.ok(group(1, "g"));
    log.ok(producer("p"));
    log.ok(plan(0, &[(0, &[1, 2, 3])]));
    let instance = InstanceRecord { home: 1, address: "h:80".into(), ..Default::default() };
    let namespace = "default".to_owned();
    let service = "shop".to_owned();
    let grpc_services = vec!["shop".to_owned()];
    log.ok(Command::PutInstance(PutInstance { namespace, service, grpc_services, instance: Some(instance) }));
    log
}

#[test]
fn commands_do_not_change() {
    let entries = commands().into_iter().map(entry);
    golden("registry-commands", &entries.collect::<Vec<_>>().concat());
}

#[test]
fn thrift_instances_do_not_change() {
    let speaks = ThriftInstance { protocol: 2, transport: 4, http_path: "/cart".into(), multiplexed: true };
    let check = HealthCheck { kind: Some(Kind::ThriftMethod("ping".into())), ..Default::default() };
    let address = "h:90".to_owned();
    let instance = InstanceRecord { home: 9, address, check: Some(check), thrift: Some(speaks), ..Default::default() };
    let service = "thrift:Cart".to_owned();
    let put = PutInstance { service, instance: Some(instance), ..Default::default() };
    golden("registry-thrift", &entry(Command::PutInstance(put)));
}

#[test]
fn zlib_transports_keep_their_numbers() {
    use weft_proto::v1::ThriftTransport::{FramedZlib, HeaderZlib, Zlib, ZlibInFrames};
    let encode = |transport: i32| ThriftInstance { transport, ..ThriftInstance::default() }.encode_to_vec();
    golden("registry-thrift-zlib", &[Zlib, FramedZlib, HeaderZlib, ZlibInFrames].map(i32::from).map(encode).concat());
}

/// Pins the fields of edge nodes, which the older golden files lack.
#[test]
fn edge_nodes_keep_their_bytes() {
    let record = NodeRecord { edge: true, follows: 8, ..NodeRecord::default() };
    let lost = Command::EdgesLost(EdgesLost { followed: 8, nodes: vec![9, 10] });
    golden("registry-edges", &[record.encode_to_vec(), entry(lost)].concat());
}

/// Pins the time of the last health change, which the older golden files lack.
#[test]
fn times_of_health_keep_their_bytes() {
    golden("registry-health", &InstanceRecord { health_since_ms: 6, ..InstanceRecord::default() }.encode_to_vec());
}

#[test]
fn oneway_methods_keep_their_bytes() {
    let oneway_methods = vec!["thrift:Cart/note".to_owned()];
    let configure =
        ConfigureService { oneway_methods: oneway_methods.clone(), set_oneway_methods: true, ..Default::default() };
    let record = ServiceRecord { oneway_methods, ..ServiceRecord::default() };
    golden("registry-oneway", &[entry(Command::ConfigureService(configure)), record.encode_to_vec()].concat());
}

/// Pins Thrift call keys, which the older golden files lack.
#[test]
fn keys_of_calls_keep_their_bytes() {
    let call_keys = vec!["thrift:Cart/get=2.1".to_owned()];
    let configure =
        ConfigureService { call_keys: call_keys.clone(), set_call_keys: true, ..ConfigureService::default() };
    let record = ServiceRecord { call_keys, ..ServiceRecord::default() };
    golden("registry-call-keys", &[entry(Command::ConfigureService(configure)), record.encode_to_vec()].concat());
}

#[test]
fn descriptors_of_services_keep_their_bytes() {
    let descriptors = bytes::Bytes::from_static(b"set");
    let configure =
        ConfigureService { descriptors: descriptors.clone(), set_descriptors: true, ..ConfigureService::default() };
    let record = ServiceRecord { descriptors, ..ServiceRecord::default() };
    golden("registry-descriptors", &[entry(Command::ConfigureService(configure)), record.encode_to_vec()].concat());
}

#[test]
fn timeouts_of_services_keep_their_bytes() {
    let configure = ConfigureService { timeout_ms: Some(1_500), ..ConfigureService::default() };
    let record = ServiceRecord { timeout_ms: 1_500, ..ServiceRecord::default() };
    golden("registry-timeouts", &[entry(Command::ConfigureService(configure)), record.encode_to_vec()].concat());
}

#[test]
fn routes_keep_their_bytes() {
    let routes = vec!["http://shop.example".to_owned()];
    let configure = ConfigureService { routes, set_routes: true, ..ConfigureService::default() };
    golden("registry-routes", &entry(Command::ConfigureService(configure)));
}

#[test]
fn service_declarations_keep_their_bytes() {
    use weft_proto::internal::v1::{DeclareService, ServiceDeclaration};

    let with_settings = ServiceDeclaration { settings: vec!["timeout".into()], ..ServiceDeclaration::default() };
    golden("registry-declared-settings", &with_settings.encode_to_vec());
    let routes = vec!["http://*/cart".into()];
    let declaration = Some(ServiceDeclaration { origins: vec!["shop/cart".into()], routes, ..Default::default() });
    let record = ServiceRecord { declaration: declaration.clone(), ..ServiceRecord::default() };
    let declare = DeclareService { namespace: "default".into(), service: "http:cart".into(), declaration };
    assert_eq!(crate::registry::command(Command::DeclareService(declare.clone())).level, 3);
    golden("registry-declarations", &[entry(Command::DeclareService(declare)), record.encode_to_vec()].concat());
}

#[test]
fn states_do_not_change() {
    let replica = |replica_id, node| ReplicaRecord { replica_id, node };
    let state = RegistryState {
        cluster_id: 77,
        level: 1,
        shards_total: 8,
        replication: 3,
        next_replica_id: 20,
        next_topic_id: 21,
        next_group_id: 22,
        next_producer_id: 23,
        shards_version: 24,
        log_time_ms: 5_000,
        nodes: vec![node(9, "n9", "b")],
        topics: vec![TopicRecord {
            id: 1,
            namespace: "default".into(),
            name: "orders".into(),
            partitions: 4,
            event_bytes_max: 100,
            pool: "p".into(),
            created_ms: 7,
            ..TopicRecord::default()
        }],
        producers: vec![ProducerRecord { name: "p".into(), id: 2, epoch: 3 }],
        groups: vec![GroupRecord {
            id: 4,
            topic: 1,
            name: "g".into(),
            start: 1,
            created_ms: 8,
            settings: Some(settings()),
            ..GroupRecord::default()
        }],
        shards: vec![ShardRecord {
            shard: 1,
            replicas: vec![replica(5, 9)],
            target: vec![replica(6, 8)],
            preferred: 9,
            ..Default::default()
        }],
        applied: Some(LogId { term: 7, index: 42 }),
        superseded: vec![3],
        services: vec![ServiceRecord {
            namespace: "default".into(),
            name: "shop".into(),
            grpc_services: vec!["shop.Cart".into()],
            balance: 1,
            idempotent_methods: vec!["shop.Cart/Get".into()],
            ..ServiceRecord::default()
        }],
        instances: vec![InstanceRecord { id: 3, home: 9, ..InstanceRecord::default() }],
        next_instance_id: 25,
        ..RegistryState::default()
    };
    golden("registry-state", &state.encode_to_vec());
}

/// Commands are validated before they are proposed, but a version with different rules must not be able to crash the
/// others.
#[test]
fn fuzz_registry_commands() {
    let founded = busy();
    let mut state = founded.state.clone();
    let mut index = founded.index;
    let entries: Vec<Vec<u8>> = commands().into_iter().chain(of_growth()).map(entry).collect();
    weft_fuzz::run(&entries, |input| {
        let Ok(entry) = RegistryEntry::decode(input) else { return };
        index += 1;
        state.apply(LogPosition { term: 1, index }, &entry);
        if index.is_multiple_of(500) {
            assert_eq!(State::from_proto(state.to_proto()).expect("a written state can be read"), state);
            state = founded.state.clone();
        }
    });
}

/// A snapshot comes from a peer.
#[test]
fn fuzz_registry_states() {
    weft_fuzz::run(&[busy().state.to_proto().encode_to_vec()], |input| {
        let Ok(state) = RegistryState::decode(input) else { return };
        // The state must either be rejected or be serialisable again.
        drop(State::from_proto(state).map(|state| state.to_proto()));
    });
}
