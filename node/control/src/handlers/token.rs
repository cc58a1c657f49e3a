//! The token that identifies a delivery to a handler.

use weft_api::error;
use weft_cluster_base::ids::{Epoch, GroupId, PartitionId, TopicId};
use weft_cluster_events::delivery::{join_dispatch, split_dispatch};
use weft_proto::v1::{Error, ErrorCode};

/// Identifies one delivery of an event to a group, including its epoch and dispatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeliveryToken {
    pub(super) partition: PartitionId,
    pub(super) group: GroupId,
    pub(super) offset: u64,
    pub(super) epoch: Epoch,
    pub(super) dispatch: u32,
}

impl DeliveryToken {
    /// Formats the token for a handler.
    pub(super) fn encode(&self) -> String {
        let DeliveryToken { partition, group, offset, epoch, dispatch } = self;
        let epoch = join_dispatch(epoch.0, *dispatch);
        format!("{:x}.{:x}.{:x}.{offset:x}.{epoch:x}", partition.topic.0, partition.index, group.0)
    }

    /// Parses a token from a client.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub(super) fn parse(text: &str) -> Result<DeliveryToken, Error> {
        let parts: Option<Vec<u64>> = text.split('.').map(|part| u64::from_str_radix(part, 16).ok()).collect();
        let token = parts.and_then(|parts| {
            let [topic, index, group, offset, epoch] = parts[..] else { return None };
            let small = |number: u64| u32::try_from(number).ok();
            let partition = PartitionId { topic: TopicId(small(topic)?), index: small(index)? };
            let (epoch, dispatch) = split_dispatch(epoch);
            Some(DeliveryToken { partition, group: GroupId(small(group)?), offset, epoch: Epoch(epoch), dispatch })
        });
        token.ok_or_else(|| {
            let text = weft_cluster_registry::registry::names::shown(text);
            error(
                ErrorCode::InvalidArgument,
                format!("{text} is not a valid event token: pass the token delivered with the event unchanged"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trip() {
        let partition = PartitionId { topic: TopicId(u32::MAX), index: 7 };
        for (dispatch, epoch) in [(0, "b"), (2, "20000000b")] {
            let token = DeliveryToken { partition, group: GroupId(9), offset: u64::MAX, epoch: Epoch(11), dispatch };
            assert_eq!(token.encode(), format!("ffffffff.7.9.ffffffffffffffff.{epoch}"));
            assert_eq!(DeliveryToken::parse(&token.encode()), Ok(token));
        }
        for invalid in ["", "1.2.3.4", "1.2.3.4.5.6", "1.2.3.4.x", "100000000.2.3.4.5"] {
            assert_eq!(
                DeliveryToken::parse(invalid).map_err(|error| error.code()),
                Err(ErrorCode::InvalidArgument),
                "{invalid}"
            );
        }
    }

    #[test]
    fn fuzz_tokens() {
        weft_fuzz::run(&[b"1.2.3.4.5".to_vec(), b"ffffffff.7.9.ffffffffffffffff.b".to_vec()], |input| {
            if let Ok(token) = DeliveryToken::parse(&String::from_utf8_lossy(input)) {
                assert_eq!(DeliveryToken::parse(&token.encode()), Ok(token));
            }
        });
    }
}
