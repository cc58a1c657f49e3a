//! Selects the backup and the topics of a restore, and the names that they get.

use std::collections::BTreeMap;

use weft_common::call_topics::holds_calls;
use weft_proto::v1::ClusterStatus;
use weft_sdk::Client;

use super::RestoreOptions;
use super::default_backup::default_backup;
use super::until::LaterBackups;
use crate::error::Error;
use crate::format::manifest::{BackupSummary, Cluster, Manifest, Topic};
use crate::store::location::BackupLocation;

/// The namespace of the audit topic.
const AUDIT_NAMESPACE: &str = "default";

/// Topics by their target namespace and name.
type TargetTopics = BTreeMap<(String, String), Topic>;

/// The part of a backup that is restored.
pub(super) struct Selection {
    pub(super) head: BackupSummary,
    pub(super) topics: TargetTopics,
    /// The metadata that belongs to no topic, if it is to be restored.
    pub(super) cluster: Option<Cluster>,
}

impl Selection {
    /// Reads the manifests. `status` is that of the target cluster.
    pub(super) async fn read(
        client: &Client,
        location: &BackupLocation,
        options: &RestoreOptions,
        status: &ClusterStatus,
        warnings: &mut Vec<String>,
    ) -> Result<Selection, Error> {
        let backup = match &options.backup {
            Some(id) => id.clone(),
            None => default_backup(location, options).await?,
        };
        let (head, Manifest { mut topics, cluster }) = location.manifest(&backup).await?;

        let mut later = None;
        if let Some(until_ms) = options.until_ms {
            let backups = LaterBackups::read(location, &head, &topics, until_ms).await?;
            if cluster.is_some() {
                backups.add_new_topics(&mut topics)?;
            }
            later = Some(backups);
        }

        let topics = without(topics, client.namespace(), &options.exclude, &backup)?;
        let mut topics = by_target_name(wanted(topics, client.namespace(), &options.topics, &backup)?, options)?;
        warnings.extend(omit_audit_topic(&mut topics, &status.audit_topic, options)?);
        if options.no_credentials {
            topics.retain(|_, topic| !topic.holds_credentials());
            topics.values_mut().try_for_each(Topic::redact_webhooks)?;
        }
        let cluster = cluster.filter(|_| options.topics.is_empty() && !options.append && !options.is_copy());
        if let Some(later) = later {
            warnings.extend(later.add_events(location, topics.values_mut()).await?);
            if let Some(cluster) = &cluster {
                warnings.extend(later.cluster_warning(cluster)?);
            }
        }
        Ok(Selection { head, topics, cluster })
    }
}

/// Removes the topic that would become the cluster's audit topic, to which only nodes can write. Returns a warning about it.
///
/// # Errors
/// The topic was requested by name.
fn omit_audit_topic(
    topics: &mut TargetTopics,
    audit_topic: &str,
    options: &RestoreOptions,
) -> Result<Option<String>, Error> {
    let Some(omitted) = topics.remove(&(AUDIT_NAMESPACE.to_owned(), audit_topic.to_owned())) else { return Ok(None) };
    let name = omitted.full_name();
    let message = format!(
        "topic {name} was not restored, because only nodes can write to the audit topic {audit_topic}; restore it with \
         `--topic {name} --as NAME`"
    );
    if options.topics.is_empty() { Ok(Some(message)) } else { Err(Error::Refused(message)) }
}

/// Selects the named topics, or all if `names` is empty.
fn wanted(topics: Vec<Topic>, namespace: &str, names: &[String], backup: &str) -> Result<Vec<Topic>, Error> {
    if names.is_empty() { Ok(topics) } else { named(topics, namespace, names, backup).map(|(named, _)| named) }
}

/// Removes the named topics.
fn without(topics: Vec<Topic>, namespace: &str, names: &[String], backup: &str) -> Result<Vec<Topic>, Error> {
    named(topics, namespace, names, backup).map(|(_, others)| others)
}

/// Partitions the topics into the named ones and the others. A name can be `NAMESPACE/NAME`. Fails if one is not in the backup.
fn named(
    topics: Vec<Topic>,
    namespace: &str,
    names: &[String],
    backup: &str,
) -> Result<(Vec<Topic>, Vec<Topic>), Error> {
    let is_it = |topic: &Topic, name: &String| {
        name.split_once('/').unwrap_or((namespace, name)) == (&topic.namespace, &topic.name)
    };
    if let Some(missing) = names.iter().find(|name| !topics.iter().any(|topic| is_it(topic, name))) {
        let has: Vec<String> = topics.iter().map(Topic::full_name).collect();
        let (namespace, missing) = missing.split_once('/').unwrap_or((namespace, missing));
        let message = format!("backup {backup} has no topic {namespace}/{missing}; it has {}", has.join(", "));
        return Err(Error::Missing(message));
    }
    Ok(topics.into_iter().partition(|topic| names.iter().any(|name| is_it(topic, name))))
}

/// Keys the topics by their target namespace and name. Fails if two would collide.
fn by_target_name(topics: Vec<Topic>, options: &RestoreOptions) -> Result<TargetTopics, Error> {
    let mut placed = BTreeMap::<_, Topic>::new();
    for topic in topics {
        let namespace = options.into.as_ref().unwrap_or(&topic.namespace).clone();
        let name = format!("{}{}", options.prefix, options.name.as_ref().unwrap_or(&topic.name));
        if holds_calls(&topic.name) && !holds_calls(&name) {
            return Err(Error::Refused(format!(
                "topic {} holds callers' credentials, which subscribers could read under the name {name}: use --prefix or --into",
                topic.full_name()
            )));
        }
        if let Some(other) = placed.get(&(namespace.clone(), name.clone())) {
            let message = format!(
                "topics {} and {} would both become {namespace}/{name}: restore those of one namespace with --topic and \
                 a --prefix of their own",
                other.full_name(),
                topic.full_name()
            );
            return Err(Error::Refused(message));
        }
        placed.insert((namespace, name), topic);
    }
    Ok(placed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(namespace: &str, name: &str) -> Topic {
        Topic { id: 1, namespace: namespace.into(), name: name.into(), ..Topic::default() }
    }

    #[test]
    fn topics_get_the_requested_names() {
        let names = |topics: &[(&str, &str)], options: RestoreOptions| {
            let topics = topics.iter().map(|(namespace, name)| topic(namespace, name)).collect();
            let placed = by_target_name(topics, &options).map_err(|error| error.to_string())?;
            let written = placed.into_keys().map(|(namespace, name)| format!("{namespace}/{name}"));
            Ok::<_, String>(written.collect::<Vec<_>>())
        };
        let prefix = || "old.".to_owned();
        let into = || Some("copies".to_owned());
        let two = [("default", "a"), ("shop", "a")];
        assert_eq!(names(&two, RestoreOptions::default()).expect("as they were"), ["default/a", "shop/a"]);
        let prefixed = RestoreOptions { prefix: prefix(), ..RestoreOptions::default() };
        assert_eq!(names(&two, prefixed).expect("beside them"), ["default/old.a", "shop/old.a"]);
        let one = RestoreOptions { name: Some("b".into()), into: into(), ..RestoreOptions::default() };
        assert_eq!(names(&two[..1], one).expect("one"), ["copies/b"]);
        let renamed = RestoreOptions { name: Some("b".into()), ..RestoreOptions::default() };
        assert!(
            names(&[("default", "_weft.queue.http.bank")], renamed).is_err_and(|error| error.contains("credentials"))
        );
        let refused =
            names(&two, RestoreOptions { into: into(), ..RestoreOptions::default() }).expect_err("the names collide");
        assert!(refused.contains("default/a and shop/a would both become copies/a"), "{refused}");
    }

    #[test]
    fn a_topic_that_a_backup_lacks_is_named() {
        let topics = || vec![topic("default", "a"), topic("shop", "a"), topic("shop", "b")];
        let names = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let wanted = wanted(topics(), "shop", &names, "b1");
            wanted.map(|topics| topics.iter().map(Topic::full_name).collect::<Vec<_>>())
        };
        assert_eq!(names(&[]).expect("all").len(), 3);
        assert_eq!(names(&["a"]).expect("it is there"), ["shop/a"]);
        let missing = names(&["a", "c"]).expect_err("there is no c").to_string();
        let left = without(topics(), "shop", &["a".to_owned()], "b1").expect("it is there");
        assert_eq!(left.iter().map(Topic::full_name).collect::<Vec<_>>(), ["default/a", "shop/b"]);
        assert!(missing.contains("no topic shop/c") && missing.contains("shop/b"), "{missing}");
    }

    #[test]
    fn omits_only_the_topic_that_would_become_the_audit_topic() {
        let omit = |audit_topic: &str, options: RestoreOptions| {
            let mut topics = by_target_name(vec![topic("default", "audit"), topic("shop", "audit")], &options)?;
            let warning = omit_audit_topic(&mut topics, audit_topic, &options)?;
            assert_eq!(warning.is_some(), topics.len() == 1);
            Ok::<_, Error>(topics.values().map(Topic::full_name).collect::<Vec<_>>())
        };
        let both = ["default/audit", "shop/audit"];
        assert_eq!(omit("audit", RestoreOptions::default()).expect("a warning"), ["shop/audit"]);
        assert_eq!(omit("", RestoreOptions::default()).expect("auditing is off"), both);
        assert_eq!(
            omit("audit", RestoreOptions { prefix: "old.".into(), ..Default::default() }).expect("copies"),
            both
        );
        let named = omit("audit", RestoreOptions { topics: vec!["audit".into()], ..Default::default() });
        assert!(named.is_err_and(|error| error.to_string().contains("--topic default/audit --as")));
    }
}
