//! Finds the groups that do not progress: their oldest retrying event keeps failing, their handler waits, or they have no members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};
use weft_cli_base::output::plural;
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_proto::v1::KafkaGroup;
use weft_sdk::{Client, FailingEvent, GroupDescription, Topic, TopicDescription};

use super::warnings::waiting_handlers;

/// Time limit for all topics together.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of topics that are described concurrently.
const DESCRIBES_AT_ONCE: usize = 16;
/// Number of groups that get a finding of their own.
const LISTED_MAX: usize = 10;

struct FailingGroup {
    namespace: String,
    topic: String,
    group: String,
    event: FailingEvent,
}

/// Checks the groups of all namespaces. A cluster that cannot list its topics gives no finding.
pub(super) async fn check(client: &Client) -> Vec<Finding> {
    let until = Instant::now() + TIMEOUT;
    let Ok(topics) = timeout_at(until, consumed_topics(client)).await else {
        return vec![unchecked("the groups could not be listed in time".to_owned())];
    };
    let mut unchecked_topics = topics.len();
    let describes = stream::iter(topics).map(|(namespace, topic)| {
        let topics = client.in_namespace(&namespace).topics();
        async move { topics.describe(&topic).await }
    });
    let mut describes = describes.buffer_unordered(DESCRIBES_AT_ONCE);

    let mut failing = Vec::new();
    let mut unattended = Vec::new();
    while let Ok(Some(described)) = timeout_at(until, describes.next()).await {
        if let Ok(described) = described {
            unchecked_topics -= 1;
            unattended.extend(unattended_groups(&described));
            failing.extend(failing_groups(described));
        }
    }

    let mut found = findings(failing);
    unattended.sort_by(|a, b| a.message.cmp(&b.message));
    found.extend(unattended.into_iter().take(LISTED_MAX));
    match timeout_at(until, waiting_groups(client)).await {
        Ok(waiting) => found.extend(waiting),
        Err(_) => found.push(unchecked("the handlers and Kafka groups could not be listed in time".to_owned())),
    }
    if unchecked_topics > 0 {
        found.push(unchecked(format!("the groups of {} could not be checked", plural(unchecked_topics, "topic"))));
    }
    found
}

/// Returns the namespace and name of each topic that has a group.
async fn consumed_topics(client: &Client) -> BTreeSet<(String, String)> {
    let mut namespaces = BTreeMap::<String, BTreeSet<String>>::new();
    for topic in client.in_namespace(ALL_NAMESPACES).topics().list().await.unwrap_or_default() {
        namespaces.entry(topic.namespace).or_default().insert(topic.name);
    }

    let mut consumed = BTreeSet::new();
    for (namespace, mut topics) in namespaces {
        if let Ok(groups) = client.in_namespace(&namespace).groups().list(None).await {
            topics = groups.into_iter().map(|group| group.topic).collect();
        }
        consumed.extend(topics.into_iter().map(|topic| (namespace.clone(), topic)));
    }
    consumed
}

/// Reports the handlers whose events wait, and the Kafka groups without members for which acked retention waits.
async fn waiting_groups(client: &Client) -> Vec<Finding> {
    let everywhere = client.in_namespace(ALL_NAMESPACES);
    let mut topics = everywhere.topics().list().await.unwrap_or_default();
    let mut handlers = Vec::new();
    for namespace in topics.iter().map(|topic| &topic.namespace).collect::<BTreeSet<_>>() {
        handlers.extend(client.in_namespace(namespace).handlers().list(None).await.unwrap_or_default());
    }
    let mut found = Vec::from_iter(waiting_handlers(&handlers));

    topics.retain(|topic| topic.retention.is_some_and(|retention| retention.acked()));
    if topics.is_empty() {
        return found;
    }
    for group in everywhere.kafka_groups().list().await.unwrap_or_default() {
        let is_read = |topic: &Topic| topic.namespace == group.namespace && group.topics.contains(&topic.name);
        if group.members == 0
            && found.len() < LISTED_MAX
            && topics.iter().any(is_read)
            && let Ok(described) = client.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await
        {
            found.extend(idle_kafka_group(&described, &topics));
        }
    }
    found
}

/// Reports a Kafka group without members if it has unread events in one of the topics with acked retention.
fn idle_kafka_group(group: &KafkaGroup, acked_topics: &[Topic]) -> Option<Finding> {
    let KafkaGroup { name, namespace, offsets, .. } = group;
    let is_acked = |name: &str| acked_topics.iter().any(|topic| topic.namespace == *namespace && topic.name == name);
    let topic = &offsets.iter().find(|offset| offset.lag() > 0 && is_acked(&offset.topic))?.topic;
    Some(Finding {
        about: "groups",
        verdict: Verdict::Warn,
        message: format!(
            "Kafka group {name} has no members; its unread events in topic {topic} are deleted after 7 days without a commit"
        ),
        remedy: format!("start its consumers, or run `weft group kafka delete {name} --namespace {namespace}`"),
    })
}

/// Reports the groups that have a backlog and no consumer, unless they are paused or have a handler, which has its own finding.
fn unattended_groups(described: &TopicDescription) -> Vec<Finding> {
    let Some(Topic { namespace, name: topic, .. }) = &described.topic else { return Vec::new() };
    let mut found = Vec::new();
    for GroupDescription { name, group, members, cursors, .. } in &described.groups {
        let Some(group) = group else { continue };
        let lag: u64 = cursors.iter().map(|cursor| cursor.lag).sum();
        let is_paused = group.settings.as_ref().is_some_and(|settings| settings.paused());
        if lag > 0 && members.is_empty() && group.handler.is_empty() && !is_paused {
            found.push(Finding {
                about: "groups",
                verdict: Verdict::Warn,
                message: format!("group {name} of topic {topic} has no consumer, and a lag of {lag}"),
                remedy: format!(
                    "start its consumers or bind its handler, or run `weft group delete {topic} {name} --namespace {namespace}`"
                ),
            });
        }
    }
    found
}

/// Omits paused groups, whose events are not retried.
fn failing_groups(described: TopicDescription) -> Vec<FailingGroup> {
    let topic = described.topic.unwrap_or_default();
    let mut failing = Vec::new();
    for group in described.groups {
        let is_paused = group.group.and_then(|group| group.settings).is_some_and(|settings| settings.paused());
        if !is_paused && let Some(event) = group.failing {
            let namespace = topic.namespace.clone();
            failing.push(FailingGroup { namespace, topic: topic.name.clone(), group: group.name, event });
        }
    }
    failing
}

/// The findings quote no error, because errors can contain event data, and support bundles contain the findings.
fn findings(mut failing: Vec<FailingGroup>) -> Vec<Finding> {
    failing.sort_by(|a, b| (&a.namespace, &a.topic, &a.group).cmp(&(&b.namespace, &b.topic, &b.group)));
    let unlisted = failing.split_off(failing.len().min(LISTED_MAX)).len();
    let mut findings: Vec<Finding> = failing.iter().map(finding).collect();
    if unlisted > 0 {
        findings.push(Finding {
            about: "groups",
            verdict: Verdict::Bad,
            message: format!("events keep failing in {}", plural(unlisted, "more group")),
            remedy: "see the Groups page of the console".to_owned(),
        });
    }
    findings
}

fn finding(FailingGroup { namespace, topic, group, event }: &FailingGroup) -> Finding {
    let FailingEvent { partition, offset, failures } = event;
    Finding {
        about: "groups",
        verdict: Verdict::Bad,
        message: format!("event {partition}/{offset} of topic {topic} has failed {failures} times in group {group}"),
        remedy: format!("weft group pending list {topic} {group} --failed --namespace {namespace}"),
    }
}

fn unchecked(message: String) -> Finding {
    Finding { about: "groups", verdict: Verdict::Warn, message, remedy: "run this command again".to_owned() }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{GroupCursor, GroupMember, KafkaGroupOffset};
    use weft_sdk::{Group, GroupSettings};

    use super::*;

    fn group(name: &str, failures: u32, is_paused: bool) -> GroupDescription {
        let settings = GroupSettings { paused: Some(is_paused), ..GroupSettings::default() };
        GroupDescription {
            name: name.into(),
            group: Some(Group { settings: Some(settings), ..Group::default() }),
            failing: (failures > 0).then_some(FailingEvent { partition: 3, offset: 17, failures }),
            ..GroupDescription::default()
        }
    }

    fn check_groups(groups: Vec<GroupDescription>) -> Vec<Finding> {
        let topic = Topic { name: "orders".into(), namespace: "eu".into(), ..Topic::default() };
        findings(failing_groups(TopicDescription { topic: Some(topic), groups, ..TopicDescription::default() }))
    }

    #[test]
    fn reports_failing_groups_unless_they_are_paused() {
        let found = check_groups(vec![group("audit", 0, false), group("billing", 6, false), group("mail", 9, true)]);
        let [Finding { verdict: Verdict::Bad, message, remedy, .. }] = &found[..] else { panic!("{found:?}") };
        assert_eq!(message, "event 3/17 of topic orders has failed 6 times in group billing");
        assert_eq!(remedy, "weft group pending list orders billing --failed --namespace eu");
    }

    #[test]
    fn reports_a_backlog_only_if_nothing_is_meant_to_consume_it() {
        let behind = |name, is_paused| GroupDescription {
            cursors: vec![GroupCursor { lag: 7, ..GroupCursor::default() }],
            ..group(name, 0, is_paused)
        };
        let pushed = Group { handler: "shop.Audit/Handle".into(), ..Group::default() };
        let groups = vec![
            group("idle", 0, false),
            behind("paused", true),
            behind("billing", false),
            GroupDescription { members: vec![GroupMember::default()], ..behind("consumed", false) },
            GroupDescription { group: Some(pushed), ..behind("pushed", false) },
        ];
        let topic = Some(Topic { name: "orders".into(), ..Topic::default() });
        let found = unattended_groups(&TopicDescription { topic, groups, ..TopicDescription::default() });
        let [Finding { verdict: Verdict::Warn, message, .. }] = &found[..] else { panic!("{found:?}") };
        assert_eq!(message, "group billing of topic orders has no consumer, and a lag of 7");
    }

    #[test]
    fn reports_an_idle_kafka_group_only_for_unread_events_under_acked_retention() {
        let acked = [Topic { name: "jobs".into(), ..Topic::default() }];
        for (topic, lag, is_reported) in [("jobs", 1, true), ("jobs", 0, false), ("clicks", 1, false)] {
            let offsets = vec![KafkaGroupOffset { topic: topic.into(), lag: Some(lag), ..KafkaGroupOffset::default() }];
            let group = KafkaGroup { offsets, ..KafkaGroup::default() };
            assert_eq!(idle_kafka_group(&group, &acked).is_some(), is_reported, "{topic} with lag {lag}");
        }
    }

    #[test]
    fn counts_the_groups_beyond_the_limit() {
        let found = check_groups(vec![group("billing", 5, false); LISTED_MAX + 2]);
        assert_eq!(found[LISTED_MAX].message, "events keep failing in 2 more groups");
    }
}
