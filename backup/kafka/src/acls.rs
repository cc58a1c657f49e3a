//! Reads a Kafka cluster's ACLs.

use std::fmt;

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::acls::{DescribeAclsRequest, DescribeAclsResponse};

use crate::brokers::BrokerPool;
use crate::connection::KafkaAccess;
use crate::error::{SourceError, check};

/// The filter that matches every value of a field.
const ANY: i8 = 1;
const ALLOW: i8 = 3;
const PREFIXED: i8 = 4;
/// The names of resource types and operations, indexed by their codes.
const RESOURCES: &str = "Unknown Any Topic Group Cluster TransactionalId DelegationToken User";
const OPERATIONS: &str = "Unknown Any All Read Write Create Delete Alter Describe ClusterAction DescribeConfigs AlterConfigs \
                          IdempotentWrite CreateTokens DescribeTokens TwoPhaseCommit";

/// One access control entry, in the words of `kafka-acls.sh`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KafkaAcl {
    /// Such as `User:alice`. `User:*` is every client.
    pub principal: String,
    /// Such as `Topic` or `Group`.
    pub resource: &'static str,
    /// The resource's name, or `*` for all.
    pub name: String,
    /// Whether the entry applies to all names that begin with `name`.
    pub is_prefixed: bool,
    /// Such as `Read` or `All`.
    pub operation: &'static str,
    /// Whether the entry allows the operation. One that denies it takes precedence.
    pub allows: bool,
    /// The client's IP address, or `*`.
    pub host: String,
}

impl KafkaAcl {
    /// Returns the start of the names that the entry applies to, or `None` if it applies to one name.
    pub fn prefix(&self) -> Option<&str> {
        if self.is_prefixed { Some(&self.name) } else { (self.name == "*").then_some("") }
    }

    /// Whether the entry applies to every resource that `other` applies to.
    pub fn covers(&self, other: &KafkaAcl) -> bool {
        let covers_name = match self.prefix() {
            Some(prefix) => other.prefix().unwrap_or(&other.name).starts_with(prefix),
            None => other.prefix().is_none() && self.name == other.name,
        };
        self.resource == other.resource && covers_name
    }
}

impl fmt::Display for KafkaAcl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KafkaAcl { principal, resource, name, operation, host, .. } = self;
        let verb = if self.allows { "Allow" } else { "Deny" };
        let prefix = if self.is_prefixed { " prefix" } else { "" };
        write!(formatter, "{verb} {principal:?} {operation} on {resource}{prefix} {name:?}")?;
        if host == "*" { Ok(()) } else { write!(formatter, " from {host:?}") }
    }
}

/// Returns all ACLs, sorted.
///
/// # Errors
/// No bootstrap broker responds, the cluster has no authorizer, or the user may not describe the cluster.
pub async fn read_acls(access: KafkaAccess) -> Result<Vec<KafkaAcl>, weft_backup::Error> {
    let response = describe(&BrokerPool::new(access)).await?;
    let word = |words: &'static str, code: i8| words.split(' ').nth(code.cast_unsigned().into()).unwrap_or("Unknown");
    let mut acls = Vec::new();
    for resource in response.resources {
        acls.extend(resource.acls.into_iter().map(|acl| KafkaAcl {
            principal: acl.principal,
            resource: word(RESOURCES, resource.resource_type),
            name: resource.resource_name.clone(),
            is_prefixed: resource.pattern_type == PREFIXED,
            operation: word(OPERATIONS, acl.operation),
            allows: acl.permission_type == ALLOW,
            host: acl.host,
        }));
    }
    acls.sort();
    Ok(acls)
}

async fn describe(brokers: &BrokerPool) -> Result<DescribeAclsResponse, SourceError> {
    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    };
    let mut outcome = Err(SourceError::Blocked("no Kafka broker is named; pass --from-kafka".to_owned()));
    for address in brokers.bootstrap() {
        outcome = brokers.call(address, 1..=3, &request).await;
        if outcome.is_ok() {
            break;
        }
    }

    let response = outcome?;
    let problem = match response.error_code {
        ErrorCode::SECURITY_DISABLED => "Kafka has no authorizer, and so no ACLs",
        ErrorCode::CLUSTER_AUTHORIZATION_FAILED => "Kafka denies access to its ACLs; allow Describe on the cluster",
        code => return check(code, "its ACLs").map(|()| response),
    };
    Err(SourceError::Blocked(problem.to_owned()))
}
