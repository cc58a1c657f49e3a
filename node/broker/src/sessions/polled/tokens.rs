//! Delivery tokens: `NAMESPACE/TOPIC/GROUP/ID.PARTITION.EPOCH.OFFSET`. `ID` is the topic's ID, because its name can be reused, and
//! `EPOCH` includes the dispatch. Clients return tokens unchanged.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_api::checks::ACK_RANGES_MAX;
use weft_api::{error, over};
use weft_cluster_events::delivery::{join_dispatch, split_dispatch};
use weft_cluster_registry::registry::names::shown;
use weft_proto::v1::{AckPublish, Delivery, Error, ErrorCode, OffsetRange, Output};

use super::{GroupName, QualifiedName};

/// Identifies a delivery within a topic: partition, epoch with dispatch, and offset.
pub type DeliveryPosition = (u32, u64, u64);

/// Returns a delivery's position.
pub fn delivery_position(delivery: &Delivery) -> DeliveryPosition {
    (delivery.partition, join_dispatch(delivery.epoch, delivery.dispatch), delivery.offset)
}

/// Formats a delivery's token. `topic` is the topic's ID.
pub fn write(group: &GroupName, topic: u32, delivery: &Delivery) -> String {
    let GroupName { topic: QualifiedName { namespace, name: of }, name } = group;
    let (partition, epoch, offset) = delivery_position(delivery);
    format!("{namespace}/{of}/{name}/{topic}.{partition}.{epoch}.{offset}")
}

/// Parses tokens into positions, by group and topic ID.
///
/// # Errors
///
/// `INVALID_ARGUMENT` or `TOO_LARGE`.
pub fn read(tokens: &[String]) -> Result<BTreeMap<(GroupName, u32), Vec<DeliveryPosition>>, Error> {
    if tokens.len() > ACK_RANGES_MAX {
        let message = format!("the request names too many events; send at most {ACK_RANGES_MAX}");
        return Err(over(ErrorCode::TooLarge, "ack_ranges_max", ACK_RANGES_MAX as u64, message));
    }
    let mut groups = BTreeMap::<_, Vec<DeliveryPosition>>::new();
    for token in tokens {
        let invalid = || {
            let message = format!("{} is not a delivery token; pass the delivery's token unchanged", shown(token));
            error(ErrorCode::InvalidArgument, message)
        };
        let (group, position) = parse_token(token).ok_or_else(invalid)?;
        groups.entry(group).or_default().push(position);
    }
    Ok(groups)
}

/// Parses acks with outputs, each given as its tokens, outputs and result. Returns their group and topic ID.
///
/// # Errors
///
/// `INVALID_ARGUMENT` unless every ack has tokens and all belong to one group, and the errors of [`read`].
pub fn read_acks(
    acks: impl IntoIterator<Item = (Vec<String>, Vec<Output>, Bytes)>,
) -> Result<((GroupName, u32), Vec<AckPublish>), Error> {
    let invalid =
        || error(ErrorCode::InvalidArgument, "each ack with outputs needs tokens, and all must belong to one group");
    let mut group = None;
    let mut parsed = Vec::new();
    for (tokens, outputs, result) in acks {
        let mut named = read(&tokens)?;
        let (of, positions) = named.pop_first().filter(|_| named.is_empty()).ok_or_else(invalid)?;
        if *group.get_or_insert_with(|| of.clone()) != of {
            return Err(invalid());
        }
        parsed.push(AckPublish { ranges: ranges(positions), outputs, result });
    }
    Ok((group.ok_or_else(invalid)?, parsed))
}

fn parse_token(token: &str) -> Option<((GroupName, u32), DeliveryPosition)> {
    let [namespace, topic, name, position] = token.splitn(5, '/').collect::<Vec<_>>()[..] else { return None };
    let [id, partition, epoch, offset] = position.splitn(5, '.').collect::<Vec<_>>()[..] else { return None };
    let topic = QualifiedName { namespace: namespace.to_owned(), name: topic.to_owned() };
    let group = GroupName { topic, name: name.to_owned() };
    Some(((group, id.parse().ok()?), (partition.parse().ok()?, epoch.parse().ok()?, offset.parse().ok()?)))
}

/// Merges positions into ranges.
pub fn ranges(mut positions: Vec<DeliveryPosition>) -> Vec<OffsetRange> {
    positions.sort_unstable();
    let mut ranges = Vec::<OffsetRange>::new();
    for (partition, epoch, offset) in positions {
        let (epoch, dispatch) = split_dispatch(epoch);
        match ranges.last_mut() {
            Some(last)
                if (last.partition, last.epoch, last.dispatch) == (partition, epoch, dispatch)
                    && offset <= last.last.saturating_add(1) =>
            {
                last.last = offset;
            }
            _ => ranges.push(OffsetRange { partition, epoch, first: offset, last: offset, dispatch }),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(partition: u32, epoch: u64, offset: u64) -> String {
        dispatched(partition, epoch, offset, 0)
    }

    fn dispatched(partition: u32, epoch: u64, offset: u64, dispatch: u32) -> String {
        let topic = QualifiedName { namespace: "default".into(), name: "orders".into() };
        let delivery = Delivery { partition, epoch, offset, dispatch, ..Delivery::default() };
        write(&GroupName { topic, name: "g".into() }, 3, &delivery)
    }

    #[test]
    fn merges_adjacent_tokens_into_one_range() {
        let tokens = [token(1, 5, 8), token(0, 5, 7), token(1, 5, 7), token(1, 6, 9), token(1, 5, 8)];
        let ((_, topic), positions) = read(&tokens).expect("tokens").pop_first().expect("a group");
        assert_eq!(topic, 3);
        let ranges = ranges(positions);
        let shown: Vec<_> = ranges.iter().map(|it| (it.partition, it.epoch, it.first, it.last)).collect();
        assert_eq!(shown, [(0, 5, 7, 7), (1, 5, 7, 8), (1, 6, 9, 9)]);
        for invalid in ["", "a/b/c/1.2.3", "a/b/c/1.2.3.x", "a/b/1.2.3.4", "a/b/c/d/1.2.3.4"] {
            assert_eq!(read(&[invalid.to_owned()]).map_err(|error| error.code()), Err(ErrorCode::InvalidArgument));
        }
    }

    #[test]
    fn keeps_deliveries_before_and_after_seek_in_separate_ranges() {
        let tokens = [dispatched(0, 5, 7, 1), dispatched(0, 5, 8, 2), dispatched(0, 5, 9, 2)];
        let (_, positions) = read(&tokens).expect("tokens").pop_first().expect("a group");
        let range = |first, last, dispatch| OffsetRange { partition: 0, epoch: 5, first, last, dispatch };
        assert_eq!(ranges(positions), [range(7, 7, 1), range(8, 9, 2)]);
    }

    #[test]
    fn fuzz_tokens_of_deliveries() {
        weft_fuzz::run(&[token(1, 2, 3).into_bytes()], |input| {
            let _ = read(&[String::from_utf8_lossy(input).into_owned()]);
        });
    }
}
