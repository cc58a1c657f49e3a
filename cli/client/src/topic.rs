//! `weft topic`.

use std::time::Duration;

use serde_json::{Map, Value, json};
use weft_cli_base::args::{Topic as Command, TruncateTopic};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, duration, plural};
use weft_cli_base::server::Target;
use weft_cluster_base::history;
use weft_proto::v1::{ConfigureTopicRequest, GroupMember, Observer};
use weft_sdk::{
    Client, CreateTopicRequest, ErrorCode, Partitioner, Retention, StartAt, Topic, TopicDescription, TruncatedPartition,
};

use super::owners::OwnerMonitor;
use super::prompt::{can_prompt, confirm};
use super::{discards, exposures, offsets, retention};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    match command {
        Command::Create { name, partitions, event_bytes_max, if_not_exists, dedup_window, partitioner, retention } => {
            let request = CreateTopicRequest {
                name: name.clone(),
                partitions,
                event_bytes_max,
                dedup_window_ms: dedup_window,
                retention: Some(retention::from_flags(retention))
                    .filter(|retention| *retention != Retention::default()),
                partitioner: partitioner.map_or(Partitioner::Unspecified, |name| name.value()).into(),
                ..CreateTopicRequest::default()
            };
            let topic = match client.topics().create_from(request.clone()).await {
                Ok(topic) => topic,
                Err(error) if if_not_exists && error.code() == ErrorCode::TopicExists => {
                    let topic = client.topics().describe(&name).await?.topic.unwrap_or_default();
                    let differs = differs(&topic, &request);
                    let sentence =
                        format!("topic {name} already exists with {}{differs}", plural(topic.partitions, "partition"));
                    return output.print_result(&topic_json(&topic), sentence);
                }
                Err(error) => return Err(error.into()),
            };
            let sentence = format!("created topic {} with {}", topic.name, plural(topic.partitions, "partition"));
            output.print_result(&topic_json(&topic), sentence)
        }
        Command::Configure { name, partitions, event_bytes_max, dedup_window, retention: flags, yes } => {
            let retention = Some(retention::from_flags(flags)).filter(|retention| *retention != Retention::default());
            if !yes && let Some(change) = retention {
                discards::confirm(&discards::of_retention(&client, &name, change).await?, output).await?;
            }
            let request = ConfigureTopicRequest {
                name: name.clone(),
                partitions,
                event_bytes_max,
                dedup_window_ms: dedup_window,
                retention,
                ..ConfigureTopicRequest::default()
            };
            let untracked = match dedup_window {
                Some(1..) => untracked_delayed_events(&client, &name).await,
                _ => 0,
            };
            let topic = client.topics().change(request).await?;
            if untracked > 0 {
                let events = plural(untracked, "delayed event");
                eprintln!(
                    "weft: warning: --replace does not find the {events} published before; to reschedule one, first run \
                     `weft event cancel {name} ID`"
                );
            }
            let mut changes = Vec::new();
            if partitions.is_some() {
                changes.push(format!("has {}", plural(topic.partitions, "partition")));
            }
            if event_bytes_max.is_some() {
                changes.push(format!("accepts events of up to {}", size(&topic)));
            }
            if dedup_window.is_some() {
                changes.push(match topic.dedup_window_ms {
                    0 => "does not deduplicate events".to_owned(),
                    _ => format!("deduplicates events by ID for {}", window(&topic)),
                });
            }
            if retention.is_some() {
                changes.push(retention::text(&topic));
                retention::warn(&client, &topic).await?;
            }
            output.print_result(&topic_json(&topic), format_args!("topic {name} {}", changes.join(", and ")))
        }
        Command::List => list(&client.topics().list().await?, output),
        Command::Describe { name } => {
            describe(&client.topics().describe(&name).await?, output)?;
            super::group::kafka::append_table(&client, Some(&name), output).await
        }
        Command::Observers { name } => observers(&client.topics().describe(&name).await?.observers, output),
        Command::Dump { name, partition } => dump(&client, &name, partition, output).await,
        Command::Truncate(arguments) => truncate(&client, arguments, output).await,
        Command::AcceptLoss { name, partition, first, last, yes } => {
            let events = format!("offsets {first} to {last} in partition {partition} of topic {name}");
            if !yes && can_prompt(output) {
                confirm(&format!("permanently skip {events}?"), "nothing was changed").await?;
            }
            client.topics().accept_loss(&name, partition, first..=last).await?;
            let result = json!({"topic": name, "partition": partition, "first_offset": first, "last_offset": last});
            output.print_result(&result, format!("accepted the loss of {events}"))
        }
        Command::Delete { name, yes } => {
            if !yes {
                let mut effects = discards::of_deletion(&client, &name, None, StartAt::Now).await?;
                effects.extend(exposures::of_handlers(&client, &name, None, None).await?);
                discards::confirm(&effects, output).await?;
                if effects.is_empty() && can_prompt(output) {
                    confirm_delete(&client, &name).await?;
                }
            }
            client.topics().delete(&name).await?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted topic {name}"))
        }
    }
}

/// Returns the topic's maximum event size.
fn size(topic: &Topic) -> bytesize::ByteSize {
    bytesize::ByteSize(u64::from(topic.event_bytes_max))
}

fn window(topic: &Topic) -> String {
    duration(topic.dedup_window_ms.into())
}

/// Describes how an existing topic differs from the requested one.
fn differs(topic: &Topic, request: &CreateTopicRequest) -> String {
    let CreateTopicRequest { partitions, event_bytes_max, dedup_window_ms, retention, .. } = *request;
    let mut requested = Vec::new();
    if topic.partitions != partitions {
        requested.push(plural(partitions, "partition"));
    }
    if topic.event_bytes_max != event_bytes_max {
        requested.push(format!("--event-bytes-max {event_bytes_max} instead of {}", topic.event_bytes_max));
    }
    if dedup_window_ms.is_some_and(|window_ms| window_ms != topic.dedup_window_ms) {
        requested.push("a different deduplication window".to_owned());
    }
    if topic.retention != weft_cluster_base::retention::changed(None, retention) {
        requested.push("different retention settings".to_owned());
    }
    let is_different = match request.partitioner() {
        Partitioner::Unspecified => false,
        Partitioner::Weft => topic.partitioner() == Partitioner::Murmur2,
        Partitioner::Murmur2 => topic.partitioner() != Partitioner::Murmur2,
    };
    if is_different {
        requested.push("a different partitioner".to_owned());
    }
    if requested.is_empty() {
        String::new()
    } else {
        format!("; it was not changed, although you requested {}", requested.join(" and "))
    }
}

async fn truncate(client: &Client, arguments: TruncateTopic, output: &mut Output) -> Result<(), Failure> {
    let TruncateTopic { name, before_offset, kafka_offset, before_time, all, partition, yes } = arguments;
    let (before, events) = match (before_offset, before_time) {
        (Some(offset), _) if kafka_offset => {
            let translated = offsets::from_kafka(client, &name, partition, offset).await?;
            (StartAt::Offset(translated), format!("the events below Kafka offset {offset}"))
        }
        (Some(offset), _) => {
            offsets::check(client, &name, partition, offset).await?;
            (StartAt::Offset(offset), format!("the events below offset {offset}"))
        }
        (None, Some(time)) => (StartAt::Time(time.ms()), "the events stored before that time".to_owned()),
        (None, None) => (StartAt::Now, "all events".to_owned()),
    };
    let unhandled = if yes { Vec::new() } else { discards::of_deletion(client, &name, partition, before).await? };
    discards::confirm(&unhandled, output).await?;
    if !yes && unhandled.is_empty() && can_prompt(output) {
        let scope = partition.map_or_else(String::new, |partition| format!("partition {partition} of "));
        confirm(&format!("delete {events} from {scope}topic {name}?"), &format!("topic {name} was not truncated"))
            .await?;
    }

    let truncated = client.topics().truncate(&name, partition, before).await?;
    if output.json {
        let entry = |it: &TruncatedPartition| json!({"partition": it.partition, "start_offset": it.start_offset});
        return output.line(Value::from_iter(truncated.iter().map(entry)));
    }
    output.line(format_args!("truncated topic {name}:\n"))?;
    let row = |it: &TruncatedPartition| vec![it.partition.to_string(), it.start_offset.to_string()];
    output.table(&["partition", "start"], truncated.iter().map(row).collect())?;
    if all {
        warn_of_delayed_events(client, &name, partition).await;
    }
    Ok(())
}

/// Truncation keeps delayed events, so a topic that looks empty can still deliver some.
async fn warn_of_delayed_events(client: &Client, name: &str, partition: Option<u32>) {
    // The truncation has succeeded, so a failure here must not fail the command.
    let Ok(description) = client.topics().describe(name).await else { return };
    let truncated = description.partitions.iter().filter(|it| partition.is_none_or(|index| index == it.partition));
    let delayed: u64 = truncated.filter_map(|it| it.delayed).sum();
    if delayed > 0 {
        let events = plural(delayed, "delayed event");
        eprintln!("weft: warning: {events} will still be delivered; see `weft event list {name}`");
    }
}

/// Returns the number of waiting delayed events of a topic that does not track IDs, or 0 if it is unknown.
async fn untracked_delayed_events(client: &Client, name: &str) -> u64 {
    let Ok(description) = client.topics().describe(name).await else { return 0 };
    let is_tracked = description.topic.is_some_and(|topic| topic.dedup_window_ms > 0);
    if is_tracked { 0 } else { description.partitions.iter().filter_map(|it| it.delayed).sum() }
}

/// Asks for confirmation before deleting a topic.
async fn confirm_delete(client: &Client, name: &str) -> Result<(), Failure> {
    let description = client.topics().describe(name).await?;
    let events: u64 = description
        .partitions
        .iter()
        .map(|partition| history::count(partition.start_offset()..partition.end_offset(), &partition.gaps))
        .sum();
    let groups = plural(description.groups.len(), "consumer group");
    let question = format!("delete topic {name} with {} and {groups}?", plural(events, "event"));
    confirm(&question, &format!("topic {name} was not deleted")).await
}

fn topic_json(topic: &Topic) -> Value {
    let mut json = json!({
        "id": topic.id, "name": topic.name, "namespace": topic.namespace, "partitions": topic.partitions,
        "event_bytes_max": topic.event_bytes_max, "pool": topic.pool, "created_ms": topic.created_ms,
        "dedup_window_ms": topic.dedup_window_ms, "retention": retention::json(topic),
    });
    if topic.partitioner() == Partitioner::Murmur2 {
        json["partitioner"] = "murmur2".into();
    }
    if topic.restoring {
        json["restoring"] = json!(true);
    }
    if !topic.mirror.is_empty() {
        json["mirror"] = json!(topic.mirror);
    }
    if !topic.earlier_partitions.is_empty() {
        json["earlier_partitions"] = json!(topic.earlier_partitions);
    }
    if !topic.kafka_settings.is_empty() {
        json["kafka_settings"] = json!(topic.kafka_settings);
    }
    json
}

fn list(topics: &[Topic], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(topics.iter().map(topic_json)));
    }
    let row = |topic: &Topic| {
        vec![topic.name.clone(), topic.partitions.to_string(), size(topic).to_string(), topic.pool.clone()]
    };
    output.table(&["name", "partitions", "max event size", "pool"], topics.iter().map(row).collect())
}

fn observer_json(observer: &Observer) -> Value {
    let subscriber = observer.subscriber.clone().unwrap_or_default();
    json!({
        "id": format!("{:016x}", subscriber.id), "node": subscriber.node, "address": subscriber.address,
        "principal": subscriber.principal, "partitions": observer.partitions, "behind": observer.behind,
        "since_ms": observer.since_ms, "name": observer.name, "seen_ms": observer.seen_ms,
        "connected": observer.since_ms > 0,
    })
}

fn observers(observers: &[Observer], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(observers.iter().map(observer_json)));
    }
    if observers.is_empty() {
        return output.line("the topic has no observers");
    }
    let date = |ms: i64| {
        let since = Duration::from_millis(u64::try_from(ms).unwrap_or(0));
        humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since).to_string()
    };
    let row = |observer: &Observer| {
        let GroupMember { id, node, address, principal, .. } = observer.subscriber.clone().unwrap_or_default();
        let (id, since) = match observer.subscriber.is_some() {
            true => (format!("{id:016x}"), date(observer.since_ms)),
            false => ("disconnected".to_owned(), format!("last seen {}", date(observer.seen_ms))),
        };
        let name = observer.name.clone();
        let partitions = observer.partitions;
        let behind = observer.behind;
        vec![id, name, address, node, principal, partitions.to_string(), behind.to_string(), since]
    };
    let columns = ["observer", "name", "address", "node", "principal", "partitions", "behind", "since"];
    output.table(&columns, observers.iter().map(row).collect())
}

fn describe(description: &TopicDescription, output: &mut Output) -> Result<(), Failure> {
    let topic = description.topic.clone().unwrap_or_default();
    if output.json {
        let partitions = description.partitions.iter().map(|partition| {
            json!({
                "partition": partition.partition, "shard": partition.shard, "owner": partition.owner, "epoch": partition.epoch,
                "replicas": partition.replicas, "start_offset": partition.start_offset, "end_offset": partition.end_offset,
                "bytes": partition.bytes, "pending_outputs": partition.pending_outputs.map_or(0, |pending| pending.events),
            })
        });
        let groups = description.groups.iter().map(|group| {
            let cursors = group.cursors.iter().map(
                |cursor| json!({"partition": cursor.partition, "acked_below": cursor.acked_below, "lag": cursor.lag}),
            );
            json!({"name": group.name, "cursors": Value::from_iter(cursors)})
        });
        let observers = Value::from_iter(description.observers.iter().map(observer_json));
        let partitions = Value::from_iter(partitions);
        let groups = Value::from_iter(groups);
        return output.line(json!({
            "topic": topic_json(&topic), "partitions": partitions, "groups": groups, "observers": observers,
        }));
    }
    let name = &topic.name;
    let partitions = plural(topic.partitions, "partition");
    let retention_text = retention::text(&topic);
    let partitioner = if topic.partitioner() == Partitioner::Murmur2 { " (murmur2)" } else { "" };
    output.line(format_args!("{name}: {partitions}{partitioner}; {retention_text}\n"))?;
    let known = |number: Option<u64>| number.map_or_else(|| "?".to_owned(), |number| number.to_string());
    let rows = description.partitions.iter().map(|partition| {
        let owner = if partition.owner.is_empty() { "none" } else { &partition.owner };
        vec![
            partition.partition.to_string(),
            partition.shard.to_string(),
            owner.to_owned(),
            partition.epoch.to_string(),
            partition.replicas.join(","),
            known(partition.start_offset),
            known(partition.end_offset),
            partition.bytes.map_or_else(|| "?".to_owned(), |bytes| bytesize::ByteSize(bytes).to_string()),
        ]
    });
    let columns = ["partition", "shard", "owner", "epoch", "replicas", "start", "end", "size"];
    output.table(&columns, rows.collect())?;
    let pending: u64 =
        description.partitions.iter().filter_map(|partition| Some(partition.pending_outputs?.events)).sum();
    if pending > 0 {
        output.line(format_args!("\n{} of acknowledged events not yet published", plural(pending, "output")))?;
    }
    let observers = description.observers.iter().filter(|observer| observer.subscriber.is_some()).count();
    if observers > 0 {
        output.line(format_args!("\n{}; see `weft topic observers {name}`", plural(observers, "observer")))?;
    }
    if description.groups.is_empty() {
        return Ok(());
    }
    output.line("")?;
    let rows = description
        .groups
        .iter()
        .map(|group| vec![group.name.clone(), known(super::group::lag(&group.cursors, topic.partitions))]);
    output.table(&["group", "lag"], rows.collect())
}

/// Prints every stored event, one partition after another.
async fn dump(client: &Client, name: &str, partition: Option<u32>, output: &mut Output) -> Result<(), Failure> {
    let description = client.topics().describe(name).await?;
    let count = description.topic.map_or(0, |topic| topic.partitions);
    let partitions = match partition {
        None => 0..count,
        Some(partition) if partition < count => partition..partition + 1,
        Some(partition) => {
            return Err(Failure::invalid(format!(
                "topic {name} has no partition {partition}; its partitions are 0 to {}",
                count.max(1) - 1
            )));
        }
    };
    for partition in partitions {
        let subscriber = client.subscriber(name).partition(partition).start(StartAt::Earliest).until_end();
        let mut owners = OwnerMonitor::new(client, name, Some(partition), true);
        let mut observer = owners.wait(Box::pin(subscriber.observe())).await??;
        while let Some(observed) = owners.wait(observer.next()).await?? {
            let event = observed.event()?;
            let sha256 = encode::sha256(&event.data);
            let offset = observed.offset;
            let epoch = observed.epoch;
            if output.json {
                let mut line = Map::new();
                line.insert("partition".into(), partition.into());
                line.insert("offset".into(), offset.into());
                line.insert("epoch".into(), epoch.into());
                encode::put(&mut line, "key", &event.key);
                line.insert("sha256".into(), sha256.into());
                output.line(Value::Object(line))?;
            } else {
                output.line(format_args!("{partition}\t{offset}\t{epoch}\t{sha256}\t{}", encode::show(&event.key)))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_differences_from_existing_topic() {
        let topic = Topic { partitions: 4, event_bytes_max: 1 << 20, ..Topic::default() };
        let murmur2 = CreateTopicRequest { partitioner: Partitioner::Murmur2.into(), ..CreateTopicRequest::default() };
        assert!(differs(&topic, &murmur2).ends_with("a different partitioner"));
        let differs = |topic, partitions, event_bytes_max, dedup_window_ms, retention| {
            let retention = Some(retention);
            differs(
                topic,
                &CreateTopicRequest { partitions, event_bytes_max, dedup_window_ms, retention, ..Default::default() },
            )
        };
        let all = Retention::default();
        assert_eq!(differs(&topic, 4, 1 << 20, None, all), "");
        assert!(differs(&topic, 8, 1 << 20, None, all).ends_with("you requested 8 partitions"));
        assert!(differs(&topic, 4, 1 << 20, Some(5), all).contains("a different deduplication window"));
        let week = Retention { age_ms: Some(7 * 86_400_000), ..all };
        assert!(differs(&topic, 4, 1 << 20, None, week).contains("different retention"));
        assert!(
            differs(&topic, 8, 1, None, Retention::default())
                .contains("8 partitions and --event-bytes-max 1 instead of 1048576")
        );
    }
}
