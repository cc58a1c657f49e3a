//! `weft group`.

mod job;
pub(crate) mod kafka;
mod parked;
mod pending;

use serde_json::{Value, json};
use weft_cli_base::args::{ConfigureGroup, CreateGroup, Group as Command, GroupFlags, GroupStart, Order, SeekGroup};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, duration, plural};
use weft_cli_base::server::Target;
use weft_cluster_registry::group_config::RATE_PERIOD_MS_DEFAULT;
use weft_proto::v1::{GroupCursor, GroupMember, GroupOrder, GroupSettings};
use weft_sdk::{FailingEvent, Group, GroupDescription, GroupPosition, StartAt};

use super::{discards, exposures, filter, offsets};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    match command {
        Command::List { topic } => {
            list(&client.groups().list(topic.as_deref()).await?, output)?;
            kafka::append_table(&client, topic.as_deref(), output).await
        }
        Command::Describe { topic, group } => {
            let description = client.groups().describe(&topic, &group).await?;
            let partitions = client.topics().describe(&topic).await?.topic.map_or(0, |topic| topic.partitions);
            describe(&description, partitions, output)
        }
        Command::Create(create) => {
            let CreateGroup { topic, group: name, start: at, settings: flags } = *create;
            let at = match at {
                GroupStart::Earliest => StartAt::Earliest,
                GroupStart::Now => StartAt::Now,
            };
            // A node does not check the filter of a paused group.
            filter::check(flags.filter.as_deref().unwrap_or_default())?;
            let group = client.groups().create(&topic, &name, at, settings(flags)).await?;
            let text = settings_text(&group.settings.clone().unwrap_or_default());
            let text = format!("created group {name} of topic {topic}, starting at {}: {text}", start(&group));
            output.print_result(&group_json(&group), text)
        }
        Command::Configure(configure) => {
            let ConfigureGroup { topic, group: name, settings: flags, yes } = *configure;
            if !yes && let Some(filter) = &flags.filter {
                discards::confirm(discards::of_filter(&client, &topic, &name, filter).await?.as_slice(), output)
                    .await?;
            }
            let group = client.groups().configure(&topic, &name, settings(flags)).await?;
            let text = settings_text(&group.settings.clone().unwrap_or_default());
            output.print_result(&group_json(&group), format_args!("group {name} of topic {topic}: {text}"))
        }
        Command::Skip { topic, group, events } => {
            let skipped = client.groups().skip(&topic, &group, &events).await?;
            output.print_result(
                &json!({"skipped": skipped}),
                format_args!("skipped {} for group {group}", plural(skipped, "event")),
            )
        }
        Command::Seek(seek) => {
            let to = match target_of(&seek) {
                StartAt::Offset(offset) if seek.kafka_offset => {
                    StartAt::Offset(offsets::from_kafka(&client, &seek.topic, seek.partition, offset).await?)
                }
                StartAt::Offset(offset) => {
                    offsets::check(&client, &seek.topic, seek.partition, offset).await?;
                    StartAt::Offset(offset)
                }
                to => to,
            };
            let SeekGroup { topic, group, partition, .. } = seek;
            let positions = client.groups().seek(&topic, &group, partition, to).await?;
            print_positions(&topic, &group, &positions, output)
        }
        Command::Redeliver { topic, group, events } => {
            let events = client.groups().redeliver(&topic, &group, &events).await?;
            let text = format!("redelivering {} to group {group}", plural(events, "event"));
            output.print_result(&json!({"redelivered": events}), text)
        }
        Command::Job(args) => job::run(args, &client, output).await,
        Command::Pending(command) => pending::run(command, &client, output).await,
        Command::Parked(command) => parked::run(command, &client, output).await,
        Command::Kafka(command) => kafka::run(command, &client, output).await,
        Command::Delete { topic, group, yes } => {
            if !yes {
                let mut effects = exposures::of_handlers(&client, &topic, Some(&group), None).await?;
                effects.extend(discards::of_group(&client, &topic, &group).await?);
                discards::confirm(&effects, output).await?;
            }
            client.groups().delete(&topic, &group).await?;
            let object = json!({"deleted": group, "topic": topic});
            output.print_result(&object, format_args!("deleted group {group} of topic {topic}"))
        }
    }
}

/// Returns the position to seek to. Clap ensures that exactly one `--to-*` flag is set.
fn target_of(seek: &SeekGroup) -> StartAt {
    let time = seek.to_time.map(|since| StartAt::Time(since.ms()));
    let edge = if seek.to_end { StartAt::Now } else { StartAt::Earliest };
    seek.to_offset.map(StartAt::Offset).or(time).unwrap_or(edge)
}

fn print_positions(topic: &str, group: &str, positions: &[GroupPosition], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        let position = |at: &GroupPosition| json!({"partition": at.partition, "offset": at.offset});
        return output.line(Value::from_iter(positions.iter().map(position)));
    }
    output.line(format_args!("moved group {group} of topic {topic} to:\n"))?;
    let row = |at: &GroupPosition| vec![at.partition.to_string(), at.offset.to_string()];
    output.table(&["partition", "offset"], positions.iter().map(row).collect())
}

fn start(group: &Group) -> &'static str {
    if group.start == weft_proto::v1::StartAt::Now as i32 { "now" } else { "earliest" }
}

fn settings(configure: GroupFlags) -> GroupSettings {
    let order = configure.order.map(|order| match order {
        Order::Keyed => GroupOrder::Keyed.into(),
        Order::None => GroupOrder::None.into(),
    });
    GroupSettings {
        ack_deadline_ms: configure.ack_deadline,
        max_deliveries: configure.max_deliveries,
        backoff_first_ms: configure.backoff,
        backoff_max_ms: configure.backoff_max,
        backoff_factor: configure.backoff_factor,
        backoff_jitter: configure.backoff_jitter,
        max_in_flight: configure.max_in_flight,
        order,
        paused: (configure.pause || configure.resume).then_some(configure.pause),
        dead_letter_topic: configure.dead_letter_topic,
        filter: configure.filter,
        accept: configure.accept,
        max_concurrent: configure.max_concurrent,
        rate_limit: configure.rate_limit.map(|rate| rate.events),
        rate_period_ms: configure.rate_limit.map(|rate| rate.period_ms),
        fair_header: configure.fair_header,
        keep_results_ms: configure.keep_results,
    }
}

fn group_json(group: &Group) -> Value {
    let settings = group.settings.clone().unwrap_or_default();
    json!({
        "id": group.id, "topic": group.topic, "name": group.name, "start": start(group), "created_ms": group.created_ms,
        "ack_deadline_ms": settings.ack_deadline_ms(), "max_deliveries": settings.max_deliveries(),
        "backoff_first_ms": settings.backoff_first_ms(), "backoff_max_ms": settings.backoff_max_ms(),
        "backoff_factor": settings.backoff_factor(), "backoff_jitter": settings.backoff_jitter(),
        "max_in_flight": settings.max_in_flight(), "order": order(&settings), "paused": settings.paused(),
        "dead_letter_topic": settings.dead_letter_topic(), "filter": settings.filter(), "handler": group.handler,
        "accept": settings.accept(), "max_concurrent": settings.max_concurrent(), "rate_limit": settings.rate_limit(),
        "rate_period_ms": rate_period_ms(&settings), "fair_header": settings.fair_header(), "owner": group.owner,
        "keep_results_ms": settings.keep_results_ms(),
    })
}

fn rate_period_ms(settings: &GroupSettings) -> u32 {
    settings.rate_period_ms.unwrap_or(RATE_PERIOD_MS_DEFAULT)
}

fn order(settings: &GroupSettings) -> &'static str {
    if settings.order() == GroupOrder::None { "none" } else { "keyed" }
}

/// Formats milliseconds as a duration such as `30s`.
fn time(ms: u32) -> String {
    duration(ms.into())
}

fn settings_text(settings: &GroupSettings) -> String {
    let delivery_limit = match settings.max_deliveries() {
        0 => "no delivery limit".to_owned(),
        max => format!("parks events in {} after {}", settings.dead_letter_topic(), plural(max, "failed attempt")),
    };
    let mut text = format!(
        "ack deadline {}, {delivery_limit}, backoff {} to {}, order {}",
        time(settings.ack_deadline_ms()),
        time(settings.backoff_first_ms()),
        time(settings.backoff_max_ms()),
        order(settings),
    );
    if settings.max_in_flight() > 0 {
        text += &format!(", at most {} per partition", plural(settings.max_in_flight(), "unacked event"));
    }
    if settings.max_concurrent() > 0 {
        text += &format!(", at most {} in total", plural(settings.max_concurrent(), "unacked event"));
    }
    if settings.rate_limit() > 0 {
        text += &format!(", at most {} per {}", plural(settings.rate_limit(), "event"), time(rate_period_ms(settings)));
    }
    if !settings.fair_header().is_empty() {
        text += &format!(", fair by header {}", settings.fair_header());
    }
    if settings.keep_results_ms() > 0 {
        text += &format!(", keeps results for {}", time(settings.keep_results_ms()));
    }
    if !settings.filter().is_empty() {
        text += &format!(", filter: {}", settings.filter());
    }
    if !settings.accept().is_empty() {
        text += &format!(", converted to {}", settings.accept());
    }
    if settings.paused() {
        text += ", PAUSED";
    }
    text
}

fn list(groups: &[Group], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(groups.iter().map(group_json)));
    }
    let row = |group: &Group| {
        let settings = group.settings.clone().unwrap_or_default();
        let state = if settings.paused() { "paused" } else { "active" };
        let deadline = time(settings.ack_deadline_ms()).to_string();
        vec![group.topic.clone(), group.name.clone(), start(group).to_owned(), deadline, state.to_owned()]
    };
    output.table(&["topic", "group", "start", "ack deadline", "state"], groups.iter().map(row).collect())
}

/// Returns the number of events that a group has not acked, or `None` if a partition's leader did not respond.
pub(super) fn lag(cursors: &[GroupCursor], partitions: u32) -> Option<u64> {
    (cursors.len() == partitions as usize).then(|| cursors.iter().map(|cursor| cursor.lag).sum())
}

fn describe(description: &GroupDescription, partitions: u32, output: &mut Output) -> Result<(), Failure> {
    let group = description.group.clone().unwrap_or_default();
    let lag = lag(&description.cursors, partitions);
    if output.json {
        let cursors = description.cursors.iter().map(|cursor| {
            json!({
                "partition": cursor.partition, "acked_below": cursor.acked_below, "end_offset": cursor.end_offset,
                "lag": cursor.lag, "in_flight": cursor.in_flight, "retrying": cursor.retrying,
                "expired": cursor.expired, "missed": cursor.missed,
            })
        });
        let members = description.members.iter().map(member_json);
        let failing = description
            .failing
            .map(|event| json!({"partition": event.partition, "offset": event.offset, "failures": event.failures}));
        return output.line(json!({
            "group": group_json(&group), "lag": lag, "cursors": Value::from_iter(cursors),
            "members": Value::from_iter(members), "failing": failing,
        }));
    }
    let name = &group.name;
    let topic = &group.topic;
    match lag {
        Some(lag) => output.line(format_args!("group {name} of topic {topic}: {}\n", plural(lag, "unacked event")))?,
        None => {
            let known = description.cursors.len();
            output.line(format_args!(
                "group {name} of topic {topic}: lag is unknown; partition owners responding: {known} \
                 of {partitions}\n"
            ))?;
        }
    }
    output.line(format_args!("{}\n", settings_text(&group.settings.clone().unwrap_or_default())))?;
    if let Some(FailingEvent { partition, offset, failures }) = description.failing {
        output.line(format_args!(
            "event {partition}/{offset} has failed {failures} times; see `weft group pending list {topic} {name} --failed`\n"
        ))?;
    }
    let rows = description.cursors.iter().map(|cursor| {
        let GroupCursor { partition, acked_below, end_offset, lag, in_flight, retrying, expired, missed, .. } = cursor;
        let row = [u64::from(*partition), *acked_below, *end_offset, *lag, *in_flight, *retrying, *expired, *missed];
        row.map(|it| it.to_string()).into()
    });
    let columns = ["partition", "acked below", "end", "lag", "in flight", "retrying", "expired", "missed"];
    output.table(&columns, rows.collect())?;
    if description.members.is_empty() {
        return output.line("\nno consumer is connected");
    }
    output.line("")?;
    let row = |member: &GroupMember| {
        vec![id(member), member.address.clone(), member.node.clone(), member.principal.clone(), member.name.clone()]
    };
    output.table(&["consumer", "address", "node", "principal", "name"], description.members.iter().map(row).collect())
}

fn member_json(member: &GroupMember) -> Value {
    json!({
        "id": id(member), "node": member.node, "address": member.address, "principal": member.principal,
        "name": member.name,
    })
}

fn id(member: &GroupMember) -> String {
    format!("{:016x}", member.id)
}
