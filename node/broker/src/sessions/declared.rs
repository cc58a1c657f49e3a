//! Checks the options of a subscription that its group overrides. One that would lose events is an error, and the others are warnings.

use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_proto::internal::v1::GroupRecord;
use weft_proto::v1::{Error, ErrorCode, Group, StartAt, SubscribeOpen};

use super::SessionManager;

const REMEDY: &str =
    "to change it, run `weft group configure`; the consumer's option to update the group only widens it";

/// The settings that a subscriber has asked for.
pub(super) struct DeclaredSettings {
    filter: Option<Filter>,
    ack_deadline_ms: u32,
    start: StartAt,
}

impl DeclaredSettings {
    pub(super) fn of(open: &SubscribeOpen) -> DeclaredSettings {
        // An invalid filter fails the subscription.
        let filter = Filter::parse_any(&open.filter).unwrap_or_default();
        DeclaredSettings { filter, ack_deadline_ms: open.ack_deadline_ms, start: open.start() }
    }

    /// Returns the warnings for a consumer of `group`. An observer has none.
    pub(super) fn warnings(&self, group: Option<&Group>) -> Vec<String> {
        let Some(group) = group else { return Vec::new() };
        let Group { name, topic, ack_deadline_ms, .. } = group;
        let filter = group.settings.as_ref().and_then(|settings| Filter::of(settings).unwrap_or_default());
        let mut warnings = Vec::new();

        if let Some(Err(error)) = group.settings.as_ref().map(|settings| Filter::check(settings.filter())) {
            warnings.push(format!("group {name} of topic {topic} may skip events by mistake; correct it with `weft group configure`: {error}"));
        }
        if let Some(declared) = &self.filter
            && !filter.as_ref().is_some_and(|filter| filter.is_equivalent(declared))
        {
            let actual = filter.map_or_else(|| "no filter".to_owned(), |filter| format!("the filter `{filter}`"));
            warnings.push(format!(
                "group {name} of topic {topic} has {actual}, so this consumer's filter `{declared}` is ignored; {REMEDY}"
            ));
        }
        if ![0, *ack_deadline_ms].contains(&self.ack_deadline_ms) {
            warnings.push(format!(
                "group {name} of topic {topic} has an ack deadline of {ack_deadline_ms} ms, so this consumer's {} ms are ignored; {REMEDY}",
                self.ack_deadline_ms
            ));
        }
        // Some clients send EARLIEST without being asked to, so the opposite difference says nothing.
        if self.start == StartAt::Now && group.start() != StartAt::Now {
            warnings.push(format!(
                "group {name} of topic {topic} was created to start at the earliest event, so this consumer's start position is ignored; \
                 to skip the backlog, run `weft group seek --to-end`"
            ));
        }
        warnings
    }
}

/// Checks that a group delivers every event that a subscription's filter asks for.
fn check_filter(group: &GroupRecord, open: &SubscribeOpen) -> Result<(), Error> {
    let stored = group.settings.as_ref().and_then(|settings| Filter::of(settings).unwrap_or_default());
    match (stored, DeclaredSettings::of(open).filter) {
        (Some(stored), Some(declared)) if !stored.covers(&declared) => {
            let message = format!(
                "group {} of topic {} has the filter `{stored}`, so it would skip events that this consumer's filter `{declared}` \
                 asks for; use the consumer's option to update the group, or run `weft group configure`",
                open.group, open.topic
            );
            Err(weft_api::error(ErrorCode::FailedPrecondition, message))
        }
        _ => Ok(()),
    }
}

impl SessionManager {
    /// Rejects a consumer whose group would skip, and so ack, events that it asks for. The caller must have been authorized.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`, or the error of reading the registry.
    pub(super) async fn check_group_filter(&self, open: &SubscribeOpen, group: &GroupRecord) -> Result<(), Error> {
        if check_filter(group, open).is_ok() {
            return Ok(());
        }
        // The consumer may have just widened the filter through another node.
        let registry = self.inner.registry.read(self.inner.config.open_timeout).await?;
        check_filter(registry.group_by_id(GroupId(group.id)).unwrap_or(group), open)
    }

    /// Returns the `SubscribeOpened.warnings` of a subscription, for a client that shares another's. The caller must have been authorized.
    pub fn warnings(&self, open: &SubscribeOpen) -> Vec<String> {
        let view = self.inner.forward.view();
        let Some(topic) = view.registry.topic(&open.namespace, &open.topic) else { return Vec::new() };
        let group = view.registry.group(TopicId(topic.id), &open.group);
        DeclaredSettings::of(open).warnings(group.map(|group| weft_api::records::group(group, topic)).as_ref())
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::GroupSettings;

    use super::*;

    #[test]
    fn warns_of_each_option_that_has_no_effect() {
        let filtered = |filter: &str| SubscribeOpen { filter: filter.into(), ..SubscribeOpen::default() };
        let deadline = |ack_deadline_ms| SubscribeOpen { ack_deadline_ms, ..SubscribeOpen::default() };
        for (filter, open, expected) in [
            ("type = a", filtered(""), None),
            ("type = a and key = k", filtered("key=k and type = \"a\""), None),
            ("type in (a, b)", filtered("type = b"), Some("so this consumer's filter `type = b` is ignored")),
            ("", filtered("type = b"), Some("has no filter")),
            ("type = order.*", filtered(""), Some("literally")),
            ("subject = eu/*", filtered(""), None),
            ("", deadline(30_000), None),
            ("", deadline(5_000), Some("5000 ms are ignored")),
            ("", SubscribeOpen { start: StartAt::Now.into(), ..SubscribeOpen::default() }, Some("start position")),
        ] {
            let settings = Some(GroupSettings { filter: Some(filter.into()), ..GroupSettings::default() });
            let group =
                Group { ack_deadline_ms: 30_000, start: StartAt::Earliest.into(), settings, ..Group::default() };
            let warnings = DeclaredSettings::of(&open).warnings(Some(&group));
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
            assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)), "{warnings:?}");
        }
    }
}
