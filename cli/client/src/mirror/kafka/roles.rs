//! Translates Kafka's ACLs into roles. An ACL is omitted if its role would allow what Kafka denies.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_registry::registry::check_principal;
use weft_cluster_registry::registry::limits::{PATTERNS_MAX, SERVICE_CHARS_MAX};
use weft_kafka_mirror::{KafkaAcl, TopicSelection};

const EVERYBODY: &str = "User:*";
/// The most topics, and the most groups, in one role. Its namespace is a pattern too.
const LIST_PATTERNS_MAX: usize = (PATTERNS_MAX - 1) / 2;
/// The most characters of a user's name in a role's.
const USER_CHARS_MAX: usize = 80;

/// One permission of one user.
#[derive(Debug, PartialEq)]
pub(super) struct UserRole {
    pub(super) name: String,
    pub(super) user: String,
    pub(super) permission: &'static str,
    pub(super) topics: Vec<String>,
    pub(super) groups: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct Translation {
    pub(super) roles: Vec<UserRole>,
    /// Each ACL that the roles do not express, with the reason.
    pub(super) omitted: Vec<String>,
}

/// Translates all ACLs of the principals that have one on a selected topic, so that a role is the same in each wave of a migration.
/// An empty selection has every principal.
pub(super) fn translate(acls: &[KafkaAcl], selection: &TopicSelection) -> Translation {
    let mut by_principal = BTreeMap::<&str, Vec<&KafkaAcl>>::new();
    for acl in acls {
        by_principal.entry(&acl.principal).or_default().push(acl);
    }
    let denials: Vec<&KafkaAcl> = acls.iter().filter(|acl| !acl.allows).collect();

    let mut translation = Translation::default();
    for (principal, own) in by_principal {
        if selection.include.is_empty() || principal == EVERYBODY || own.iter().any(|acl| selection.overlaps(acl)) {
            translation.add_user(principal.strip_prefix("User:").unwrap_or(principal), &own, &denials);
        }
    }
    translation
}

impl Translation {
    fn add_user(&mut self, user: &str, acls: &[&KafkaAcl], denials: &[&KafkaAcl]) {
        let usable: Vec<&KafkaAcl> = acls.iter().copied().filter(|acl| obstacle(acl, denials).is_none()).collect();
        for acl in acls {
            if let Some(reason) = obstacle(acl, denials).or_else(|| missing_permission(acl, &usable)) {
                self.omitted.push(format!("{acl}: {reason}"));
            }
        }

        let groups = patterns(&usable, "Group", "Read");
        let reading = if groups.is_empty() { "read" } else { "subscribe" };
        self.add_roles(user, "publish", &patterns(&usable, "Topic", "Write"), &[]);
        self.add_roles(user, reading, &patterns(&usable, "Topic", "Read"), &groups);
        self.add_roles(user, "admin", &patterns(&usable, "Topic", "All"), &[]);
    }

    fn add_roles(&mut self, user: &str, permission: &'static str, topics: &[String], groups: &[String]) {
        let group_lists = if groups.is_empty() { vec![groups] } else { groups.chunks(LIST_PATTERNS_MAX).collect() };
        let lists = topics.chunks(LIST_PATTERNS_MAX).flat_map(|topics| group_lists.iter().map(move |it| (topics, it)));
        for ((topics, groups), number) in lists.zip(1..) {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            self.roles.push(UserRole {
                name: format!("kafka.{}.{permission}{suffix}", name_part(user)),
                user: user.to_owned(),
                permission,
                topics: topics.to_vec(),
                groups: groups.to_vec(),
            });
        }
    }
}

/// Returns why no role can take an ACL, whatever its operation.
fn obstacle(acl: &KafkaAcl, denials: &[&KafkaAcl]) -> Option<&'static str> {
    let user = acl.principal.strip_prefix("User:");
    let limits = |denial: &&KafkaAcl| {
        [EVERYBODY, &acl.principal].contains(&denial.principal.as_str())
            && (includes(denial, acl.operation) || includes(acl, denial.operation))
            && (denial.covers(acl) || acl.covers(denial))
    };
    if !acl.allows {
        Some("roles cannot deny")
    } else if acl.host != "*" {
        Some("roles cannot name hosts")
    } else if matches!(user, Some("*" | "ANONYMOUS")) {
        Some("a grant to `anonymous` would include all clients, also those that have not logged in")
    } else if user.is_none_or(|user| check_principal(user).is_err()) {
        Some("the principal is not a valid name of a user")
    } else if acl.prefix() != Some("") && (acl.name.contains('*') || !(1..SERVICE_CHARS_MAX).contains(&acl.name.len()))
    {
        Some("no pattern matches only this name")
    } else if denials.iter().any(limits) {
        Some("a Deny ACL limits it, so a role would allow more")
    } else {
        None
    }
}

/// Returns why the roles for a user's `usable` ACLs lack the operation of one of them, if they do.
fn missing_permission(acl: &KafkaAcl, usable: &[&KafkaAcl]) -> Option<&'static str> {
    let has = |operation| usable.iter().any(|other| other.covers(acl) && includes(other, operation));
    let has_topics = |operation| usable.iter().any(|other| other.resource == "Topic" && includes(other, operation));
    let (is_expressed, reason) = match (acl.resource, acl.operation) {
        ("Topic", "All" | "Read" | "Write") => return None,
        ("Topic", "Describe" | "DescribeConfigs") => {
            (has("Read") || has("Write"), "no permission only describes a topic")
        }
        ("Topic", _) => (has("All"), "only `admin` includes it, which also creates, changes and deletes the topic"),
        ("Group", _) => (has("Read") && has_topics("Read"), "a role names only the groups in which it reads topics"),
        ("Cluster", "IdempotentWrite") => return None,
        ("TransactionalId", _) => (false, "roles do not name transactional IDs; `publish` includes transactions"),
        _ => (false, "only a cluster administrator has such a permission"),
    };
    (!is_expressed).then_some(reason)
}

fn includes(acl: &KafkaAcl, operation: &str) -> bool {
    acl.operation == operation || acl.operation == "All"
}

fn patterns(acls: &[&KafkaAcl], resource: &str, operation: &str) -> Vec<String> {
    let matching = acls.iter().filter(|acl| acl.resource == resource && includes(acl, operation));
    let patterns = matching.map(|acl| acl.prefix().map_or_else(|| acl.name.clone(), |prefix| format!("{prefix}*")));
    patterns.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns a user's name in the characters of a role's. A hash keeps the changed names distinct.
fn name_part(user: &str) -> String {
    let is_allowed = |letter: &char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '-');
    let part: String = user.chars().filter(is_allowed).take(USER_CHARS_MAX).collect();
    if part == user { part } else { format!("{part}-{:016x}", weft_batch::key_hash(user.as_bytes())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses lines such as `Allow ann Read Topic orders*`, which can end with a host.
    fn translated(lines: &'static str, topics: &[&str]) -> (Vec<String>, Vec<String>) {
        let acls = lines.lines().map(|line| {
            let words: Vec<&'static str> = line.split_whitespace().collect();
            let prefix = words[4].strip_suffix('*').filter(|prefix| !prefix.is_empty());
            KafkaAcl {
                allows: words[0] == "Allow",
                principal: format!("User:{}", words[1]),
                operation: words[2],
                resource: words[3],
                name: prefix.unwrap_or(words[4]).to_owned(),
                is_prefixed: prefix.is_some(),
                host: words.get(5).unwrap_or(&"*").to_string(),
            }
        });
        let selection = TopicSelection { include: topics.iter().map(ToString::to_string).collect(), exclude: vec![] };
        let Translation { roles, omitted } = translate(&acls.collect::<Vec<_>>(), &selection);
        let describe = |role: &UserRole| format!("{} {}|{}", role.name, role.topics.join(","), role.groups.join(","));
        (roles.iter().map(describe).collect(), omitted)
    }

    #[test]
    fn the_users_of_the_selected_topics_get_roles_for_all_their_acls() {
        let (roles, omitted) = translated(
            "Allow ann Read Topic orders
             Allow ann Describe Topic orders
             Allow ann Read Group billing*
             Allow ann Write Topic invoices*
             Allow ann IdempotentWrite Cluster kafka-cluster
             Allow bob All Topic or*
             Allow eve Read Topic payroll",
            &["orders"],
        );
        let expected = [
            "kafka.ann.publish invoices*|",
            "kafka.ann.subscribe orders|billing*",
            "kafka.bob.publish or*|",
            "kafka.bob.read or*|",
            "kafka.bob.admin or*|",
        ];
        assert_eq!(roles, expected);
        assert_eq!(omitted, [""; 0]);
    }

    #[test]
    fn names_each_acl_that_a_role_would_exceed() {
        let (roles, omitted) = translated(
            "Allow ann Write Topic orders
             Allow ann Create Topic orders
             Allow ann Read Topic *
             Deny * Read Topic payroll
             Allow ann Write Topic audit 10.0.0.1
             Allow ann Write Topic a*b
             Allow ann Read Group billing
             Allow ann Write TransactionalId ann-1
             Allow ann Alter Cluster kafka-cluster
             Allow * Write Topic logs
             Allow node:1 Write Topic logs",
            &[],
        );
        assert_eq!(roles, ["kafka.ann.publish orders|"]);
        assert_eq!(omitted.len(), 10, "{omitted:#?}");
        assert!(omitted.concat().contains(r#"Allow "User:ann" Read on Topic "*": a Deny ACL"#), "{omitted:#?}");
    }

    #[test]
    fn roles_keep_the_limits_of_names_and_patterns() {
        let names: Vec<String> = (0..60).map(|number| number.to_string()).collect();
        let mut translation = Translation::default();
        for user in ["CN=ann,O=shop", "CN=ann, O=shop"] {
            translation.add_roles(user, "subscribe", &names, &names);
        }
        assert_eq!(BTreeSet::from_iter(translation.roles.iter().map(|role| &role.name)).len(), 8);
        for role in &translation.roles {
            assert!(role.topics.len() + role.groups.len() < PATTERNS_MAX);
            assert!(weft_cluster_registry::registry::names::check("role", &role.name).is_ok(), "{}", role.name);
        }
    }
}
