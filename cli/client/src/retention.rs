//! Converts and formats a topic's retention settings for `weft topic`.

use serde_json::{Value, json};
use weft_cli_base::args::RetentionFlags;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{duration, plural};
use weft_sdk::{Client, GroupDescription, Retention, Topic};

/// Converts the flags to a `Retention`. Flags that were not given stay `None`.
pub(super) fn from_flags(flags: RetentionFlags) -> Retention {
    Retention {
        age_ms: flags.age,
        partition_bytes: flags.bytes,
        acked: flags.acked,
        compacted: flags.compacted,
        compact_after_ms: flags.compact_after,
        tombstones_ms: flags.tombstones,
        compact_within_ms: flags.compact_within,
    }
}

pub(super) fn json(topic: &Topic) -> Value {
    let Retention { age_ms, partition_bytes, acked, compacted, compact_after_ms, tombstones_ms, compact_within_ms } =
        topic.retention.unwrap_or_default();
    let mut json = json!({
        "age_ms": age_ms, "partition_bytes": partition_bytes, "acked": acked.unwrap_or(false),
        "compacted": compacted.unwrap_or(false), "compact_after_ms": compact_after_ms, "tombstones_ms": tombstones_ms,
    });
    if let Some(ms) = compact_within_ms {
        json["compact_within_ms"] = ms.into();
    }
    json
}

/// Describes a topic's retention as a verb phrase, such as "keeps all events".
pub(super) fn text(topic: &Topic) -> String {
    let retention = topic.retention.unwrap_or_default();
    let age = retention.age_ms.map(|ms| format!("after {}", duration(ms)));
    let size = retention.partition_bytes;
    let size = size.map(|bytes| format!("when their partition exceeds {}", bytesize::ByteSize(bytes)));
    let acked = retention.acked().then(|| "once all groups have handled them".to_owned());
    let newer = "once a newer event has the same key";
    let compacted = retention.compacted().then(|| match retention.compact_after_ms() {
        0 => newer.to_owned(),
        ms => format!("{newer} and they are {} old", duration(ms)),
    });
    let limits: Vec<String> = age.into_iter().chain(size).chain(acked).chain(compacted).collect();
    if limits.is_empty() { "keeps all events".to_owned() } else { format!("deletes events {}", limits.join(", or ")) }
}

/// Warns on stderr about consumer groups that may miss events, because retention by age or size does not wait for them.
pub(super) async fn warn(client: &Client, topic: &Topic) -> Result<(), Failure> {
    let retention = topic.retention.unwrap_or_default();
    if (retention.age_ms(), retention.partition_bytes()) == (0, 0) {
        return Ok(());
    }
    for group in client.topics().describe(&topic.name).await?.groups {
        if let Some(warning) = warning(&group) {
            eprintln!("weft: {warning}");
        }
    }
    Ok(())
}

fn warning(group: &GroupDescription) -> Option<String> {
    let waiting: u64 = group.cursors.iter().map(|cursor| cursor.lag).sum();
    let name = &group.name;
    (waiting > 0).then(|| {
        let waiting = plural(waiting, "unacked event");
        format!("warning: group {name} has {waiting}; retention by age or size does not wait for consumer groups")
    })
}

#[cfg(test)]
mod tests {
    use weft_sdk::GroupCursor;

    use super::*;

    #[test]
    fn describes_retention_settings() {
        let describe = |age_ms, partition_bytes, acked| {
            let retention = Some(Retention { age_ms, partition_bytes, acked, ..Retention::default() });
            text(&Topic { retention, ..Topic::default() })
        };
        assert_eq!(text(&Topic::default()), "keeps all events");
        assert_eq!(describe(Some(7 * 86_400_000), None, None), "deletes events after 7d");
        let all = describe(Some(3_600_000), Some(10 << 30), Some(true));
        assert!(all.starts_with("deletes events after 1h, or when their partition exceeds 10"), "{all}");
        assert!(all.ends_with(", or once all groups have handled them"), "{all}");
        let newest = Retention { compacted: Some(true), compact_after_ms: Some(60_000), ..Retention::default() };
        let newest = text(&Topic { retention: Some(newest), ..Topic::default() });
        assert_eq!(newest, "deletes events once a newer event has the same key and they are 1m old");
    }

    #[test]
    fn warns_about_lagging_group() {
        let behind = |lag| GroupDescription {
            name: "billing".into(),
            cursors: vec![GroupCursor { lag, ..GroupCursor::default() }],
            ..GroupDescription::default()
        };
        assert_eq!(warning(&behind(0)), None);
        assert!(warning(&behind(7)).is_some_and(|message| message.contains("group billing has 7 unacked events")));
    }
}
