//! Handlers and filters of groups.

use weft_fuzz::golden;
use weft_proto::internal::v1::{BindHandler, HandlerRecord, ObserverSeen, ObserversSeen, SigningKeys};

use super::*;

fn bind(group: &str, handler: Option<(&str, &str)>) -> Command {
    let record = |(service, method): (&str, &str)| HandlerRecord {
        service: service.into(),
        method: method.into(),
        ..HandlerRecord::default()
    };
    let handler = handler.map(record);
    Command::BindHandler(BindHandler { topic: 1, group: group.into(), handler, ..BindHandler::default() })
}

/// Returns a webhook that receives structured events.
fn webhook() -> HandlerRecord {
    HandlerRecord {
        service: "https://shop.example/events".into(),
        method: HANDLE.into(),
        structured: true,
        ..HandlerRecord::default()
    }
}

fn rebind(handler: Option<HandlerRecord>, instead_of: Option<HandlerRecord>) -> Command {
    Command::BindHandler(BindHandler { topic: 1, group: "g".into(), handler, instead_of, ..BindHandler::default() })
}

fn signed(handler: HandlerRecord, keys: &[&[u8]]) -> Command {
    let signing_keys = Some(SigningKeys { keys: keys.iter().map(|key| key.to_vec().into()).collect() });
    Command::BindHandler(BindHandler {
        topic: 1,
        group: "g".into(),
        handler: Some(handler),
        signing_keys,
        ..BindHandler::default()
    })
}

fn configure(filter: &str) -> Command {
    let settings = Some(GroupSettings { filter: Some(filter.into()), ..GroupSettings::default() });
    Command::ConfigureGroup(ConfigureGroup { topic: 1, name: "g".into(), settings })
}

/// A cluster at level 2 with topic 1 and its groups "g" and "h".
fn log() -> Log {
    let mut log = Log::bootstrapped();
    log.ok(create("orders", 4));
    log.ok(group(1, "g"));
    log.ok(group(1, "h"));
    log.state.level = 2;
    log
}

fn handled(log: &Log) -> Vec<(String, String)> {
    let named = |(group, handler): (&GroupRecord, &HandlerRecord)| (group.name.clone(), handler.service.clone());
    log.state.handled_groups().map(named).collect()
}

#[test]
fn groups_are_bound_to_handlers_and_unbound() {
    let mut log = log();
    log.ok(bind("h", Some(("shop.Billing", HANDLE))));
    log.ok(bind("g", Some(("shop.Billing", HANDLE_BATCH))));
    log.ok(bind("g", Some(("shop.Stock", HANDLE))));
    assert_eq!(handled(&log), [("g".into(), "shop.Stock".into()), ("h".into(), "shop.Billing".into())]);
    // Changing other settings keeps the handler.
    log.ok(configure("type = a"));
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state), "a snapshot has it all");
    log.ok(bind("g", None));
    assert_eq!(handled(&log), [("h".into(), "shop.Billing".into())]);
    log.ok(Command::DeleteGroup(DeleteGroup { topic: 1, name: "h".into() }));
    log.ok(bind("g", Some(("shop.Billing", HANDLE))));
    log.ok(Command::DeleteTopic(DeleteTopic { namespace: "default".into(), name: "orders".into(), id: None }));
    assert!(handled(&log).is_empty());
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
}

/// A webhook that unsubscribes must not remove the handler that has replaced it.
#[test]
fn a_binding_ends_only_if_it_is_the_one_that_is_meant() {
    let mut log = log();
    log.ok(rebind(Some(webhook()), None));
    let another = HandlerRecord { structured: false, ..webhook() };
    log.ok(rebind(None, Some(another)));
    assert_eq!(handled(&log), [("g".into(), webhook().service)]);
    log.ok(rebind(None, Some(webhook())));
    assert!(handled(&log).is_empty());
}

#[test]
fn a_group_keeps_the_format_that_it_accepts() {
    let accepting = |accept: &str| {
        let settings = Some(GroupSettings { accept: Some(accept.into()), ..GroupSettings::default() });
        Command::ConfigureGroup(ConfigureGroup { topic: 1, name: "g".into(), settings })
    };
    assert_eq!(crate::registry::command(accepting("application/cbor")).level, 2);
    let mut log = log();
    log.ok(accepting("application/cbor"));
    log.ok(configure("type = a"));
    log.refused_with(accepting(&"a".repeat(257)), ErrorCode::InvalidArgument, "use at most 256");
    let group = log.state.group(weft_cluster_base::ids::TopicId(1), "g").expect("it is there");
    assert_eq!(group.settings.as_ref().map(GroupSettings::accept), Some("application/cbor"));
}

#[test]
fn rejects_invalid_handlers_and_filters() {
    let mut log = log();
    let invalid = ErrorCode::InvalidArgument;
    log.refused_with(bind("none", Some(("a", HANDLE))), ErrorCode::UnknownGroup, "no group \"none\"");
    log.refused_with(bind("g", Some(("", HANDLE))), invalid, "the service name \"\"");
    log.refused_with(bind("g", Some(("weft.v1.Events", HANDLE))), invalid, "reserved for Weft");
    log.refused_with(bind("g", Some(("a", "Get"))), invalid, "use Handle or HandleBatch");
    for service in ["127.0.0.1:9756", "ftp:"] {
        log.refused_with(bind("g", Some((service, "fail"))), invalid, "a webhook begins with http:// or https://");
    }
    log.refused_with(bind("g", Some(("https://a b/", HANDLE))), invalid, "use https://host/path");
    log.refused_with(bind("g", Some(("https://a/b", HANDLE_BATCH))), invalid, "a webhook has no method");
    let service = HandlerRecord { service: "a".into(), ..webhook() };
    log.refused_with(rebind(Some(service), None), invalid, "structured applies only to webhooks");
    log.refused_with(configure("typ = a"), invalid, "invalid filter at character 1: \"typ\" is unknown");
}

#[test]
fn named_observers_are_remembered() {
    let mut log = log();
    let seen = |names: &[&str]| {
        let seen = names.iter().map(|name| ObserverSeen { topic: 1, name: (*name).into() });
        Command::ObserversSeen(ObserversSeen { seen: seen.collect() })
    };
    log.ok(seen(&["board", "no good name", "alarm"]));
    log.time += 5_000;
    log.ok(seen(&["board"]));
    let known = |log: &Log| {
        let times = |it: &ObserverRecord| (it.name.clone(), it.seen_ms - it.created_ms);
        log.state.observers_of(TopicId(1)).map(times).collect::<Vec<_>>()
    };
    assert_eq!(known(&log), [("alarm".into(), 0), ("board".into(), 5_000)]);
    log.time += 1;
    for number in 0..limits::OBSERVERS_PER_TOPIC_MAX - 1 {
        log.ok(seen(&[&format!("n{number}")]));
    }
    assert_eq!(known(&log).len(), limits::OBSERVERS_PER_TOPIC_MAX);
    assert!(known(&log).iter().all(|(name, _)| name != "alarm"), "it was away longest");
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
    log.ok(Command::DeleteTopic(DeleteTopic { namespace: "default".into(), name: "orders".into(), id: None }));
    assert!(known(&log).is_empty());
}

/// The registry of an older node would diverge.
#[test]
fn clusters_of_an_older_level_take_neither() {
    let mut log = log();
    log.state.level = 1;
    log.refused_with(bind("g", Some(("a", HANDLE))), ErrorCode::FeatureLevel, "level 2");
    log.refused_with(configure("type = a"), ErrorCode::FeatureLevel, "level 2");
}

#[test]
fn commands_of_handlers_do_not_change() {
    let seen = Command::ObserversSeen(ObserversSeen { seen: vec![ObserverSeen { topic: 1, name: "board".into() }] });
    let commands = [bind("g", Some(("shop.Billing", HANDLE_BATCH))), bind("g", None), configure("type = a"), seen];
    let entries = commands.map(|command| RegistryCommand { level: 2, command: Some(command), id: 0 }.encode_to_vec());
    golden("registry-handlers", &entries.concat());
}

#[test]
fn commands_of_webhooks_do_not_change() {
    let commands = [rebind(Some(webhook()), None), rebind(None, Some(webhook()))];
    let entries = commands.map(|command| RegistryCommand { level: 2, command: Some(command), id: 0 }.encode_to_vec());
    golden("registry-webhooks", &entries.concat());
}

#[test]
fn fuzz_handlers_of_the_registry() {
    let mut log = log();
    let bound = rebind(Some(webhook()), Some(webhook()));
    let seeds = [bind("g", Some(("shop.Billing", HANDLE))), bound, configure("type = a and header.b")];
    let seeds = seeds.map(|command| RegistryCommand { level: 2, command: Some(command), id: 0 }.encode_to_vec());
    weft_fuzz::run(&seeds, |input| {
        let Ok(command) = RegistryCommand::decode(input) else { return };
        log.index += 1;
        let entry = RegistryEntry { log_time_ms: 1, command: Some(command) };
        log.state.apply(LogPosition { term: 1, index: log.index }, &entry);
        assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state), "a written state can be read");
    });
}

#[test]
fn filters_with_lists_or_patterns_need_their_level() {
    let mut log = log();
    let commands = [configure("type in (a, b)"), configure("key matches a.*.#")];
    log.state.level = 5;
    log.ok(configure("type = (a,b)"));
    for command in commands.clone() {
        log.refused_with(command, ErrorCode::FeatureLevel, "level 6");
    }
    log.state.level = 6;
    for command in commands.clone() {
        log.ok(command);
    }
    let entries = commands.map(|command| crate::registry::command(command).encode_to_vec());
    golden("registry-filter-operators", &entries.concat());
}

#[test]
fn signing_keys_stay_until_they_are_replaced_or_cannot_apply() {
    let first_bytes = |log: &Log| {
        let group = log.state.group(TopicId(1), "g").expect("it is there");
        group.signing_keys.iter().flat_map(|it| &it.keys).map(|key| key[0]).collect::<Vec<u8>>()
    };
    let mut log = log();
    log.state.level = 6;
    log.ok(signed(webhook(), &[&[1; 24]]));
    log.ok(signed(webhook(), &[&[2; 64], &[1; 24]]));
    log.ok(rebind(Some(HandlerRecord { structured: false, ..webhook() }), None));
    log.ok(bind("g", Some(("http:shop", "events"))));
    log.ok(configure("type = a"));
    assert_eq!(first_bytes(&log), [2, 1]);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));

    for ending in [bind("g", None), bind("g", Some(("shop.Billing", HANDLE))), rebind(None, Some(webhook()))] {
        log.ok(signed(webhook(), &[&[3; 32]]));
        assert_eq!(first_bytes(&log), [3]);
        log.ok(ending);
        assert!(first_bytes(&log).is_empty());
    }
}

#[test]
fn signing_keys_are_not_formatted() {
    let formatted = format!("{:?}", signed(webhook(), &[&[b'z'; 24]]));
    assert!(formatted.contains("SigningKeys(1 hidden)") && !formatted.contains("zz"), "{formatted}");
}

#[test]
fn rejects_invalid_signing_keys_and_paths() {
    let mut log = log();
    log.state.level = 6;
    let key: &[u8] = &[1; 32];
    let grpc = HandlerRecord { service: "shop.Billing".into(), structured: false, ..webhook() };
    let long = "a".repeat(limits::WEBHOOK_BYTES_MAX + 1);
    for (command, message) in [
        (signed(webhook(), &[]), "there are 0 secrets"),
        (signed(webhook(), &[key; 3]), "there are 3 secrets"),
        (signed(webhook(), &[key, &[1; 23]]), "has 23 bytes: use 24 to 64"),
        (signed(webhook(), &[&[1; 65]]), "has 65 bytes"),
        (signed(grpc, &[key]), "only to webhooks and HTTP services"),
        (bind("g", Some(("http:shop", "/events"))), "one slash"),
        (bind("g", Some(("http:shop", "events?key=1"))), "without a query"),
        (bind("g", Some(("http:shop", "a b"))), "percent-encode"),
        (bind("g", Some(("http:shop", &long))), "use at most 1024"),
        (bind("g", Some(("tcp:redis", HANDLE))), "is a TCP service"),
    ] {
        log.refused_with(command, ErrorCode::InvalidArgument, message);
    }
}

#[test]
fn the_method_of_an_http_service_is_a_path() {
    use crate::registry::{http_path, takes_batches};

    for (service, method, path, batches) in [
        ("http:shop", "", Some("/"), false),
        ("http:shop", HANDLE_BATCH, Some("/HandleBatch"), false),
        ("http://shop/events", HANDLE, None, false),
        ("shop.Billing", HANDLE_BATCH, None, true),
    ] {
        let handler = HandlerRecord { service: service.into(), method: method.into(), ..HandlerRecord::default() };
        assert_eq!((http_path(&handler).as_deref(), takes_batches(&handler)), (path, batches), "{service}");
    }
}

#[test]
fn signing_keys_and_http_services_need_their_level() {
    let mut log = log();
    let commands = [bind("g", Some(("http:shop", "jobs/new"))), signed(webhook(), &[&[1; 24], &[2; 24]])];
    log.state.level = 5;
    log.ok(bind("g", Some(("http://shop/events", HANDLE))));
    for command in commands.clone() {
        log.refused_with(command, ErrorCode::FeatureLevel, "level 6");
    }
    log.state.level = 6;
    for command in commands.clone() {
        log.ok(command);
    }
    let entries = commands.map(|command| crate::registry::command(command).encode_to_vec());
    let signing_keys = log.state.group(TopicId(1), "g").and_then(|group| group.signing_keys.clone());
    let record = GroupRecord { signing_keys, ..GroupRecord::default() };
    golden("registry-signed-and-http-handlers", &[entries.concat(), record.encode_to_vec()].concat());
}

#[test]
fn only_a_webhook_can_skip_its_handshake() {
    let skipping = HandlerRecord { skip_handshake: true, ..HandlerRecord::default() };
    assert_eq!(prost::Message::encode_to_vec(&skipping), [0x20, 1], "the stored form does not change");
    assert!(crate::registry::check_handler(&HandlerRecord { skip_handshake: true, ..webhook() }).is_ok());
    assert!(
        crate::registry::check_handler(&HandlerRecord {
            service: "http:shop".into(),
            method: "jobs".into(),
            ..skipping
        })
        .is_err()
    );
}
