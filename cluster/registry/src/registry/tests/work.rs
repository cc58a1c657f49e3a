//! Tests of topic settings and of dead-letter loops.

use weft_fuzz::golden;
use weft_proto::internal::v1::ConfigureTopic;
use weft_proto::v1::Retention;

use super::grow::upgraded;
use super::*;

fn windowed(name: &str, dedup_window_ms: u32) -> Command {
    let Command::CreateTopic(create) = create(name, 1) else { panic!("it makes a topic") };
    Command::CreateTopic(CreateTopic { dedup_window_ms, ..create })
}

fn configure(name: &str, dedup_window_ms: Option<u32>) -> Command {
    Command::ConfigureTopic(ConfigureTopic { name: name.into(), dedup_window_ms, ..ConfigureTopic::default() })
}

fn kept(name: &str, retention: Retention) -> Command {
    let Command::CreateTopic(create) = create(name, 1) else { panic!("it makes a topic") };
    Command::CreateTopic(CreateTopic { retention: Some(retention), ..create })
}

fn keep(name: &str, retention: Retention) -> Command {
    let name = name.into();
    let retention = Some(retention);
    Command::ConfigureTopic(ConfigureTopic { name, retention, ..ConfigureTopic::default() })
}

#[test]
fn the_dedup_window_can_change() {
    Log::bootstrapped().refused_with(windowed("a", 5), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.ok(windowed("a", 5));
    let window = |log: &Log| log.state.topic("", "a").map(|topic| topic.dedup_window_ms);
    assert_eq!(window(&log), Some(5));
    log.ok(configure("a", None));
    assert_eq!(window(&log), Some(5));
    log.ok(configure("a", Some(0)));
    assert_eq!(window(&log), Some(0));
    log.refused_with(configure("b", Some(5)), ErrorCode::UnknownTopic, "default/b");
    log.refused_with(configure("a", Some(90_000_000)), ErrorCode::InvalidArgument, "use up to 86400000");
    log.refused_with(windowed("b", 90_000_000), ErrorCode::InvalidArgument, "use up to 86400000");
    check(&log.state);
}

#[test]
fn the_largest_event_of_a_topic_may_grow() {
    let mut log = upgraded();
    log.ok(create("a", 1));
    let max = |log: &Log| log.state.topic("", "a").map_or(0, |topic| topic.event_bytes_max);
    let was = max(&log);
    let resize = |bytes| {
        let name = "a".into();
        let event_bytes_max = Some(bytes);
        Command::ConfigureTopic(ConfigureTopic { name, event_bytes_max, ..ConfigureTopic::default() })
    };
    log.ok(resize(8 << 20));
    log.ok(configure("a", Some(5)));
    assert_eq!(max(&log), 8 << 20);
    log.refused_with(resize(was), ErrorCode::FeatureLevel, "needs feature level 4");
    log.refused_with(resize((8 << 20) + 1), ErrorCode::InvalidArgument, "use 1 to 8388608");
    check(&log.state);
}

#[test]
fn retention_can_change() {
    let age = |ms| Retention { age_ms: Some(ms), ..Retention::default() };
    Log::bootstrapped().refused_with(kept("a", age(5_000)), ErrorCode::FeatureLevel, "needs feature level 2");
    let mut log = upgraded();
    log.ok(kept("a", age(5_000)));
    let retention = |log: &Log| log.state.topic("", "a").and_then(|topic| topic.retention);
    assert_eq!(retention(&log), Some(age(5_000)));
    log.ok(configure("a", Some(5)));
    log.ok(keep("a", Retention { acked: Some(true), ..Retention::default() }));
    assert_eq!(retention(&log), Some(Retention { acked: Some(true), ..age(5_000) }));
    assert_eq!(log.state.topic("", "a").map(|topic| topic.dedup_window_ms), Some(5));
    log.ok(keep("a", Retention { acked: Some(false), ..age(0) }));
    assert_eq!(retention(&log), None);
    log.refused_with(keep("a", age(5)), ErrorCode::InvalidArgument, "retention.age_ms is 5");
    log.refused_with(kept("b", age(5)), ErrorCode::InvalidArgument, "retention.age_ms is 5");
    check(&log.state);
}

/// A group `g` of a topic that parks into another.
fn parks(topic: u32, into: &str) -> Command {
    let settings = GroupSettings { dead_letter_topic: Some(into.into()), ..GroupSettings::default() };
    Command::CreateGroup(CreateGroup {
        topic,
        name: "g".into(),
        start: 0,
        settings: Some(settings),
        ..CreateGroup::default()
    })
}

#[test]
fn rejects_dead_letter_loops() {
    let mut log = upgraded();
    for name in ["a", "b", "c", "a.h.parked"] {
        log.ok(create(name, 1));
    }
    log.ok(parks(1, "b"));
    log.ok(parks(2, "c"));
    log.refused_with(parks(3, "a"), ErrorCode::InvalidArgument, "group g of b parks into c");
    log.ok(parks(3, "elsewhere"));
    log.ok(parks(4, "a"));
    log.refused_with(group(1, "h"), ErrorCode::InvalidArgument, "the group's parked events go to a.h.parked");
    let settings = GroupSettings { dead_letter_topic: Some("a".into()), ..GroupSettings::default() };
    let change = ConfigureGroup { topic: 3, name: "g".into(), settings: Some(settings) };
    log.refused_with(Command::ConfigureGroup(change), ErrorCode::InvalidArgument, "could loop back");
}

#[test]
fn commands_of_work_do_not_change() {
    let commands = [windowed("a", 60_000), configure("a", Some(0))];
    let bytes = commands.map(|command| super::super::command(command).encode_to_vec());
    golden("registry-commands-work", &bytes.concat());
    let all = Retention {
        age_ms: Some(604_800_000),
        partition_bytes: Some(10 << 30),
        acked: Some(true),
        ..Retention::default()
    };
    let commands = [kept("a", all), keep("a", Retention { age_ms: Some(0), ..Retention::default() })];
    let bytes = commands.map(|command| super::super::command(command).encode_to_vec());
    golden("registry-commands-retention", &bytes.concat());
    let compacted = Some(true);
    let compact_after_ms = Some(60_000);
    let tombstones_ms = Some(3_600_000);
    let newest = kept("a", Retention { compacted, compact_after_ms, tombstones_ms, ..Retention::default() });
    golden("registry-commands-compaction", &super::super::command(newest).encode_to_vec());
}
