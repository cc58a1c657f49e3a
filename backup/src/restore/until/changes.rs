//! Names the definitions that differ between two backups. Backups do not record when those changed, so a restore omits the changes.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::error::Error;
use crate::format::manifest::{Cluster, Topic};
use crate::restore::definitions::message;
use crate::restore::services::has_settings;

/// The settings of each definition, by its kind and name.
type Definitions = BTreeMap<String, Value>;

/// Describes the differences in a topic's settings, groups, handlers, schedules and schemas, if there are any.
pub(super) fn of_topic(earlier: &Topic, later: &Topic) -> Option<String> {
    describe(&topic_definitions(earlier), &topic_definitions(later))
}

/// Describes the differences in services, roles, grants, quotas and credentials, if there are any.
pub(super) fn of_cluster(earlier: &Cluster, later: &Cluster) -> Result<Option<String>, Error> {
    let mut before = cluster_definitions(earlier)?;
    let mut after = cluster_definitions(later)?;
    if let (Some(earlier), Some(later)) = (&earlier.credentials, &later.credentials) {
        before.insert("tokens or users".to_owned(), serde_json::json!(earlier));
        after.insert("tokens or users".to_owned(), serde_json::json!(later));
    }
    Ok(describe(&before, &after))
}

fn describe(earlier: &Definitions, later: &Definitions) -> Option<String> {
    let mut changes = Vec::new();
    for (name, settings) in later {
        match earlier.get(name) {
            None => changes.push(format!("added {name}")),
            Some(before) if before != settings => changes.push(format!("changed {name}")),
            Some(_) => {}
        }
    }
    changes.extend(earlier.keys().filter(|name| !later.contains_key(*name)).map(|name| format!("deleted {name}")));
    (!changes.is_empty()).then(|| changes.join(", "))
}

fn topic_definitions(topic: &Topic) -> Definitions {
    // Added partitions and larger events are restored with the events.
    let settings = without(&topic.settings, &["partitions", "earlierPartitions", "eventBytesPeak", "mirror"]);
    let mut all = Definitions::from([("settings".to_owned(), settings)]);
    for group in &topic.groups {
        let name = &group.settings["name"];
        all.insert(format!("group {name}"), group.settings["settings"].clone());
        if let Some(handler) = &group.handler {
            all.insert(format!("the handler of group {name}"), without(handler, &["state", "problem", "sinceMs"]));
        }
    }
    all.extend(topic.kafka_groups.keys().map(|name| (format!("Kafka group {name:?}"), Value::Null)));
    all.extend(topic.schedules.iter().map(|it| (format!("schedule {}", it["name"]), it.clone())));
    all.extend(topic.schemas.iter().map(|it| (format!("schema version {}", it["version"]), Value::Null)));
    all
}

fn cluster_definitions(cluster: &Cluster) -> Result<Definitions, Error> {
    let mut all = Definitions::new();
    for service in &cluster.services {
        if has_settings(&message(service)?) {
            let name = format!("service {} in {}", service["name"], service["namespace"]);
            all.insert(name, without(service, &["instances", "instancesHealthy"]));
        }
    }
    all.extend(cluster.roles.iter().map(|it| (format!("role {}", it["name"]), it.clone())));
    all.extend(cluster.grants.iter().map(|it| (format!("the grant of {} to {}", it["role"], it["to"]), Value::Null)));
    all.extend(cluster.quotas.iter().map(|it| (format!("the quota of {}", it["namespace"]), it.clone())));
    Ok(all)
}

fn without(message: &Value, fields: &[&str]) -> Value {
    let kept = message.as_object().into_iter().flatten().filter(|(name, _)| !fields.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use weft_proto::v1;

    use super::*;
    use crate::format::message::write;

    #[test]
    fn names_changes_of_the_cluster_but_not_of_its_instances() {
        let cluster = |instances, timeout_ms, grantee: &str| {
            let (name, namespace) = ("cart".to_owned(), "shop".to_owned());
            Cluster {
                services: vec![write(&v1::Service { name, namespace, instances, timeout_ms, ..Default::default() })],
                grants: vec![write(&v1::Grant { role: "ops".into(), to: grantee.into() })],
                ..Cluster::default()
            }
        };
        let changes = |later| of_cluster(&cluster(1, 500, "ann"), &later).expect("the messages are valid");
        assert_eq!(changes(cluster(2, 500, "ann")), None);
        assert_eq!(
            changes(cluster(1, 900, "bob")).expect("it differs"),
            r#"changed service "cart" in "shop", added the grant of "ops" to "bob", deleted the grant of "ops" to "ann""#
        );
    }
}
