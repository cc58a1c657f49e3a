//! Lists the observers behind shared feeds.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use weft_cluster_base::ids::{NodeId, TopicId};
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{FeedMember, FeedMembers, PartitionStat};

use super::Forwarder;

impl Forwarder {
    /// Replaces shared feeds with the observers behind them, for the nodes that respond.
    pub async fn expand_shared_feeds(&self, topic: TopicId, stats: &mut [PartitionStat], timeout: Duration) {
        let shared = stats.iter().flat_map(|stat| &stat.observers).filter(|observer| observer.shared);
        let nodes: BTreeSet<u64> = shared.filter_map(|feed| Some(feed.member.as_ref()?.node)).collect();
        let requests = nodes.into_iter().map(|node| self.feed_members_of(NodeId(node), topic, timeout));
        let members: Vec<FeedMember> = join_all(requests).await.into_iter().flatten().collect();
        for stat in stats {
            stat.observers.retain(|observer| !observer.shared);
            let here = members.iter().filter(|member| member.partition == stat.partition);
            stat.observers.extend(here.filter_map(|member| member.observer.clone()));
        }
    }

    async fn feed_members_of(&self, node: NodeId, topic: TopicId, timeout: Duration) -> Vec<FeedMember> {
        if node == self.inner.links.me().id {
            return self.feed_members(topic);
        }
        let request = Request::FeedMembers(FeedMembers { topic: topic.0 });
        match self.inner.links.control_request(node, request, timeout).await {
            Ok(Some(Response::FeedMembers(response))) => response.members,
            _ => Vec::new(),
        }
    }
}
