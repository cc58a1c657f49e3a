//! Schedules.

use weft_cluster_base::ids::ScheduleId;
use weft_proto::internal::v1::{CreateSchedule, DeleteSchedule, PauseSchedule};
use weft_proto::v1::{Event, Schedule, schedule};

use super::grow::upgraded;
use super::*;

fn schedule(name: &str) -> Schedule {
    let when = Some(schedule::When::EveryMs(60_000));
    Schedule { name: name.into(), when, event: Some(Event::default()), ..Schedule::default() }
}

fn create_schedule(topic: u32, schedule: Schedule) -> Command {
    Command::CreateSchedule(CreateSchedule { topic, schedule: Some(schedule) })
}

fn pause(name: &str, paused: bool) -> Command {
    Command::PauseSchedule(PauseSchedule { namespace: String::new(), name: name.into(), paused })
}

fn delete_schedule(name: &str) -> Command {
    Command::DeleteSchedule(DeleteSchedule { namespace: String::new(), name: name.into() })
}

fn names(state: &State) -> Vec<String> {
    state.schedules("").map(|record| record.schedule.clone().unwrap_or_default().name).collect()
}

#[test]
fn schedules_are_created_paused_and_deleted() {
    Log::bootstrapped().refused_with(
        create_schedule(1, schedule("a")),
        ErrorCode::FeatureLevel,
        "needs feature level 2",
    );
    let mut log = upgraded();
    log.refused_with(create_schedule(1, schedule("a")), ErrorCode::UnknownTopic, "no topic");
    log.ok(create("orders", 4));
    let Some(Outcome::Schedule(record)) = log.ok(create_schedule(1, schedule("b"))) else { panic!("a record") };
    let stored = record.schedule.clone().unwrap_or_default();
    assert_eq!((record.id, stored.topic.as_str(), stored.namespace.as_str()), (1, "orders", "default"));
    assert_eq!((stored.created_ms, record.since_ms), (log.time, log.time));
    log.refused_with(create_schedule(1, schedule("b")), ErrorCode::FailedPrecondition, "already");
    log.ok(create_schedule(1, schedule("a")));
    assert_eq!(names(&log.state), ["a", "b"]);
    log.time += 5_000;
    log.ok(pause("b", true));
    assert_eq!(log.state.schedule("", "b").unwrap().since_ms, record.since_ms);
    log.ok(pause("b", false));
    assert_eq!(log.state.schedule("", "b").unwrap().since_ms, log.time, "ticks during the pause are skipped");
    log.refused_with(pause("c", true), ErrorCode::NotFound, "no schedule default/c");
    log.refused_with(delete_schedule("c"), ErrorCode::NotFound, "no schedule default/c");
    log.ok(delete_schedule("b"));
    assert!(log.state.schedule_gone(ScheduleId(1)) && !log.state.schedule_gone(ScheduleId(2)));
    assert!(!log.state.schedule_gone(ScheduleId(3)), "it may be new");
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
    log.ok(delete("orders"));
    assert!(names(&log.state).is_empty() && log.state.schedule_gone(ScheduleId(2)), "with its topic");
    assert_eq!(State::from_proto(log.state.to_proto()).unwrap(), log.state);
}

#[test]
fn a_schedule_that_is_out_of_bounds_is_refused() {
    let mut log = upgraded();
    log.ok(create("orders", 4));
    let mut refused = |schedule: Schedule, part: &str| {
        log.refused_with(create_schedule(1, schedule), ErrorCode::InvalidArgument, part);
    };
    refused(schedule("a b"), "schedule name");
    refused(Schedule { when: None, ..schedule("a") }, "no time");
    refused(Schedule { catch_up: 9, ..schedule("a") }, "catch_up is 9");
    refused(Schedule { catch_up_max: 5_000, ..schedule("a") }, "catch_up_max is 5000");
    let event = Event { data: vec![0; 70_000].into(), ..Event::default() };
    refused(Schedule { event: Some(event), ..schedule("a") }, "at most 65536");
}

#[test]
fn a_schedule_has_the_partition_of_its_key_or_its_name() {
    let mut log = upgraded();
    log.ok(create("orders", 1_000));
    let place = |log: &mut Log, schedule| match log.ok(create_schedule(1, schedule)) {
        Some(Outcome::Schedule(record)) => schedule_partition(&record, log.state.topic("", "orders").unwrap()).index,
        other => panic!("{other:?}"),
    };
    let keyed = |name| Schedule { event: Some(Event { key: "k".into(), ..Event::default() }), ..schedule(name) };
    assert_eq!(place(&mut log, keyed("a")), hashing::partition_of(b"k", 1_000));
    assert_eq!(place(&mut log, keyed("b")), hashing::partition_of(b"k", 1_000));
    assert_eq!(place(&mut log, schedule("c")), hashing::partition_of(b"c", 1_000));
}
