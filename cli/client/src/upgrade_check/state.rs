//! Reads what the rules need. A part that cannot be read keeps the reason, and only its rules are skipped.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_proto::v1::{
    ClusterStatus, ErrorCode, Grant, Group, Handler, Instance, KafkaGroupSummary, Member, Role, Service, Token, Topic,
    User,
};
use weft_sdk::Client;

use super::{NodeConfig, NodeSettings};
use crate::check::admits_anonymous;

/// The number of requests in flight.
const REQUESTS_AT_ONCE: usize = 16;

/// Why a part of the state is unknown.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Unread(pub(super) String);

impl From<&Unread> for Unread {
    fn from(unread: &Unread) -> Unread {
        unread.clone()
    }
}

type Part<T> = Result<Vec<T>, Unread>;

/// An object whose message lacks its namespace.
pub(super) struct Namespaced<T> {
    pub(super) namespace: String,
    pub(super) object: T,
}

pub(super) struct Node {
    pub(super) member: Member,
    /// Whether it serves clients without credentials. `None` if it did not respond to one.
    pub(super) is_open: Option<bool>,
}

pub(super) struct ClusterState {
    pub(super) status: ClusterStatus,
    pub(super) nodes: Vec<Node>,
    pub(super) roles: Part<Role>,
    pub(super) grants: Part<Grant>,
    pub(super) tokens: Part<Token>,
    pub(super) users: Part<User>,
    pub(super) topics: Part<Topic>,
    pub(super) groups: Part<Namespaced<Group>>,
    pub(super) kafka_groups: Part<KafkaGroupSummary>,
    pub(super) handlers: Part<Namespaced<Handler>>,
    pub(super) services: Part<(Service, Vec<Instance>)>,
    pub(super) config: Option<NodeConfig>,
}

impl ClusterState {
    pub(super) async fn read(
        client: &Client,
        target: &Target,
        status: ClusterStatus,
        config: Option<NodeConfig>,
    ) -> Result<ClusterState, Failure> {
        let probe =
            async |member: Member| Node { is_open: admits_anonymous(target, &member.client_address).await, member };
        let members = futures::stream::iter(client.cluster().members().await?);
        let mut nodes: Vec<Node> = members.map(probe).buffered(REQUESTS_AT_ONCE).collect().await;
        nodes.sort_by(|one, other| one.member.name.cmp(&other.member.name));

        let access = client.access();
        let everywhere = client.in_namespace(ALL_NAMESPACES);
        let topics = part("topics", everywhere.topics().list().await);
        Ok(ClusterState {
            status,
            nodes,
            roles: part("roles", access.roles().await),
            grants: part("grants", access.grants().await),
            tokens: part("tokens", access.tokens().await),
            users: part("users", access.users().await),
            groups: by_namespace("groups", client, &topics, async |client| client.groups().list(None).await).await,
            kafka_groups: part("Kafka groups", everywhere.kafka_groups().list().await),
            handlers: by_namespace("handlers", client, &topics, async |client| client.handlers().list(None).await)
                .await,
            services: part("services", services(&everywhere).await),
            topics,
            config,
        })
    }

    /// Returns whether a node enforces access control, or might.
    pub(super) fn is_secured(&self) -> bool {
        self.nodes.iter().any(|node| node.is_open != Some(true))
    }

    pub(super) fn config(&self) -> Result<&NodeConfig, Unread> {
        self.config.as_ref().ok_or_else(|| Unread("pass a node's configuration file with --config".into()))
    }

    pub(super) fn settings(&self) -> Result<&NodeSettings, Unread> {
        self.config()?.settings.as_ref().ok_or_else(|| Unread("correct the configuration first".into()))
    }
}

fn part<T>(name: &str, listed: Result<Vec<T>, weft_sdk::Error>) -> Part<T> {
    listed.map_err(|error| Unread(format!("cannot list the {name}: {error}")))
}

/// Lists objects in each namespace that has a topic.
async fn by_namespace<T>(
    name: &str,
    client: &Client,
    topics: &Part<Topic>,
    list: impl AsyncFn(Client) -> Result<Vec<T>, weft_sdk::Error>,
) -> Part<Namespaced<T>> {
    let namespaces: BTreeSet<&String> = topics.as_ref()?.iter().map(|topic| &topic.namespace).collect();
    let mut all = Vec::new();
    for namespace in namespaces {
        let objects = part(name, list(client.in_namespace(namespace)).await)?;
        all.extend(objects.into_iter().map(|object| Namespaced { namespace: namespace.clone(), object }));
    }
    Ok(all)
}

async fn services(client: &Client) -> Result<Vec<(Service, Vec<Instance>)>, weft_sdk::Error> {
    let with_instances = async |service: Service| {
        match client.in_namespace(&service.namespace).services().describe(&service.name).await {
            Ok(description) => Ok((service, description.instances)),
            // Its last instance has left since it was listed.
            Err(error) if error.code() == ErrorCode::UnknownService => Ok((service, Vec::new())),
            Err(error) => Err(error),
        }
    };
    let listed = futures::stream::iter(client.services().list().await?);
    listed.map(with_instances).buffered(REQUESTS_AT_ONCE).try_collect().await
}
