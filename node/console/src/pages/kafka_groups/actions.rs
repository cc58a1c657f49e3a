//! The forms that reset a Kafka group's offsets and delete the group.

use std::collections::BTreeSet;

use maud::{Html, html};
use weft_proto::v1::KafkaGroup;

use crate::form::Form;
use crate::pages::group::seek::{confirmation, parse_position, position_fields};
use crate::query::Query;
use crate::{Console, PageError};

pub(super) fn forms(query: &Query, group: &KafkaGroup) -> Html {
    let action = |name: &str| query.link_with(&["groups", "kafka", name], &[("group", &group.name)]);
    let topics: BTreeSet<&str> = group.offsets.iter().map(|offset| offset.topic.as_str()).collect();
    let sent = query.rejected_form("seek");
    let has_members = !group.members.is_empty();
    html! {
        h2 { "Reset offsets" }
        (confirmation(query))
        p.faint {
            @if has_members { "Stop the group's consumers first. " }
            "Moving backwards redelivers events. Moving forwards skips them."
        }
        (sent.error())
        @if !topics.is_empty() {
            form.search method="post" action=(action("seek")) {
                label { "Topic" select name="topic" {
                    @for topic in topics { option value=(topic) selected[sent.has("topic", topic)] { (topic) } }
                } }
                (position_fields(&sent))
                button.second { "Reset offsets" }
            }
        }
        h2 { "Delete" }
        p.faint {
            @if has_members { "Stop the group's consumers first. " }
            "A consumer that joins afterwards starts at its auto.offset.reset."
        }
        (query.rejected_form("delete").error())
        form.inline method="post" action=(action("delete")) {
            label.check { input type="checkbox" name="confirmed" value="yes" required; " Delete all committed offsets" }
            button.second { "Delete group" }
        }
    }
}

/// Resets the offsets in one topic, and returns the link to the group's page.
pub(in crate::pages) async fn seek(console: &Console, query: &Query, form: &Form) -> Result<String, PageError> {
    let group = query.get("group");
    let request = parse_position(query, form.get("topic"), group, form)?;
    let moved = console.backend().seek_kafka_group(request).await?;
    Ok(query.link_with(&["groups", "kafka"], &[("group", group), ("moved", &moved.to_string())]))
}

/// Deletes the group, and returns the link to the list of groups.
pub(in crate::pages) async fn delete(console: &Console, query: &Query, form: &Form) -> Result<String, PageError> {
    if form.get("confirmed").is_empty() {
        return Err(PageError::invalid("Select \"Delete all committed offsets\" to confirm"));
    }
    console.backend().delete_kafka_group(query.namespace(), query.get("group")).await?;
    Ok(query.link(&["groups"]))
}
