//! Prints one Kafka group.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_sdk::kafka_groups::{KafkaGroup, KafkaGroupMember, KafkaGroupOffset};

use super::{number_or_unknown, state_name, total_lag};

/// Stands for a value that does not exist, as opposed to one that is unknown.
const ABSENT: &str = "-";

pub(super) fn show(group: &KafkaGroup, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(group_json(group));
    }
    let state = state_name(group.state()).replace('_', " ");
    let members = plural(group.members.len(), "member");
    let lag = total_lag(&group.offsets, None).map_or_else(|| "unknown".to_owned(), |lag| lag.to_string());
    let protocol = match group.protocol.as_str() {
        "" => String::new(),
        protocol => format!(", protocol {protocol}"),
    };
    output.line(format_args!(
        "Kafka group {}: {state}, {members}, lag {lag}, generation {}{protocol}\n",
        group.name, group.generation
    ))?;

    let rows = partition_rows(group);
    if rows.is_empty() {
        output.line("no offsets are committed")?;
    } else {
        output.table(&["topic", "partition", "offset", "end", "lag", "member"], rows)?;
    }
    if group.members.is_empty() {
        return Ok(());
    }
    output.line("")?;
    let row = |member: &KafkaGroupMember| {
        let instance = if member.instance_id.is_empty() { ABSENT } else { &member.instance_id };
        let partitions: usize = member.assignments.iter().map(|assignment| assignment.partitions.len()).sum();
        [&member.member_id, instance, &member.client_id, &member.client_host, &partitions.to_string()]
            .map(str::to_owned)
            .into()
    };
    output.table(&["member", "instance", "client", "host", "partitions"], group.members.iter().map(row).collect())
}

/// Returns a row for each partition that has a committed offset or is assigned to a member.
fn partition_rows(group: &KafkaGroup) -> Vec<Vec<String>> {
    let mut partitions = BTreeMap::<(&str, u32), (Option<&KafkaGroupOffset>, Option<&str>)>::new();
    for offset in &group.offsets {
        partitions.entry((&offset.topic, offset.partition)).or_default().0 = Some(offset);
    }
    for member in &group.members {
        for assignment in &member.assignments {
            for partition in &assignment.partitions {
                partitions.entry((&assignment.topic, *partition)).or_default().1 = Some(&member.member_id);
            }
        }
    }
    let rows = partitions.into_iter().map(|((topic, partition), (offset, member))| {
        let [offset, end, lag] = match offset {
            Some(it) => [it.offset.to_string(), number_or_unknown(it.end_offset), number_or_unknown(it.lag)],
            None => [ABSENT; 3].map(str::to_owned),
        };
        vec![topic.to_owned(), partition.to_string(), offset, end, lag, member.unwrap_or(ABSENT).to_owned()]
    });
    rows.collect()
}

fn group_json(group: &KafkaGroup) -> Value {
    let offsets = group.offsets.iter().map(|offset| {
        json!({
            "topic": offset.topic, "partition": offset.partition, "offset": offset.offset, "metadata": offset.metadata,
            "end_offset": offset.end_offset, "lag": offset.lag,
        })
    });
    let members = group.members.iter().map(|member| {
        let assignments = member.assignments.iter().map(|it| json!({"topic": it.topic, "partitions": it.partitions}));
        json!({
            "member_id": member.member_id, "instance_id": member.instance_id, "client_id": member.client_id,
            "client_host": member.client_host, "assignments": Value::from_iter(assignments),
        })
    });
    json!({
        "name": group.name, "namespace": group.namespace, "state": state_name(group.state()),
        "protocol_type": group.protocol_type, "protocol": group.protocol, "generation": group.generation,
        "lag": total_lag(&group.offsets, None), "offsets": Value::from_iter(offsets), "members": Value::from_iter(members),
    })
}

#[cfg(test)]
mod tests {
    use weft_sdk::kafka_groups::KafkaAssignment;

    use super::*;

    #[test]
    fn shows_partitions_that_are_committed_or_assigned() {
        let offset = |partition, end_offset, lag| KafkaGroupOffset {
            topic: "orders".into(),
            partition,
            offset: 7,
            end_offset,
            lag,
            ..KafkaGroupOffset::default()
        };
        let assignments = vec![KafkaAssignment { topic: "orders".into(), partitions: vec![2, 0] }];
        let group = KafkaGroup {
            offsets: vec![offset(0, Some(10), Some(3)), offset(1, None, None)],
            members: vec![KafkaGroupMember { member_id: "m1".into(), assignments, ..KafkaGroupMember::default() }],
            ..KafkaGroup::default()
        };
        let rows: Vec<String> = partition_rows(&group).iter().map(|row| row.join(" ")).collect();
        assert_eq!(rows, ["orders 0 7 10 3 m1", "orders 1 7 ? ? -", "orders 2 - - - m1"]);
        assert_eq!(group_json(&group)["lag"], Value::Null);
    }
}
