//! The APIs with which `kafka-configs` manages users. They require a cluster administrator.

use std::collections::BTreeMap;
use std::future::{Ready, ready};

use weft_auth::scram::credential_of_salted;
use weft_cluster_registry::registry::{State, names};
use weft_control::metadata::access::AccessAdmin;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
use weft_kafka_wire::messages::scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlteredUser, CredentialInfo,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, DescribedUser, ScramCredentialUpsertion,
    UserName,
};
use weft_proto::internal::v1::AlterUser;
use weft_proto::v1::{Error, ErrorCode as WeftCode, SavedUser, ScramCredential, ScramMechanism};

use super::rejection::Rejection;
use super::{Distinct, distinct, run_changes};
use crate::context::RequestContext;

/// Returns no quotas, to any client, because Weft's belong to namespaces. `kafka-configs` cannot describe a user without this API.
pub(crate) fn describe_client_quotas(
    _: &RequestContext,
    _: DescribeClientQuotasRequest,
) -> Ready<DescribeClientQuotasResponse> {
    ready(DescribeClientQuotasResponse { entries: Some(Vec::new()), ..Default::default() })
}

/// Lists the mechanisms of some or all users.
pub(crate) async fn describe_users(
    context: &RequestContext,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let registry = match backend(context).user_registry(&context.caller).await.map_err(rejection) {
        Ok(registry) => registry,
        Err(Rejection { code, message }) => {
            return DescribeUserScramCredentialsResponse {
                error_code: code,
                error_message: Some(message),
                ..Default::default()
            };
        }
    };
    let named = distinct(request.users.unwrap_or_default(), |user| user.name.clone());
    let results = match named.is_empty() {
        true => registry.users().map(described).collect(),
        false => named.into_iter().map(|user| describe(&registry, user)).collect(),
    };
    DescribeUserScramCredentialsResponse { results, ..Default::default() }
}

fn describe(registry: &State, named: Distinct<UserName>) -> DescribedUser {
    let user = named.resource.name;
    let (error_code, message) = match registry.user(&user) {
        _ if named.is_repeated => {
            (ErrorCode::DUPLICATE_RESOURCE, "the request names this user twice; name it once".to_owned())
        }
        Some(found) => return described(found),
        None => (ErrorCode::RESOURCE_NOT_FOUND, format!("there is no user {}", names::shown(&user))),
    };
    DescribedUser { user, error_code, error_message: Some(message), credential_infos: Vec::new() }
}

fn described(user: &SavedUser) -> DescribedUser {
    let info = |it: &ScramCredential| CredentialInfo {
        mechanism: it.mechanism() as i8,
        iterations: it.iterations.cast_signed(),
    };
    DescribedUser {
        user: user.name.clone(),
        credential_infos: user.credentials.iter().map(info).collect(),
        ..Default::default()
    }
}

/// The part of a request that concerns one user.
#[derive(Default)]
struct UserChanges {
    deletions: Vec<i8>,
    upsertions: Vec<ScramCredentialUpsertion>,
}

/// Sets and deletes credentials. The changes of one user succeed or fail together.
pub(crate) async fn alter_users(
    context: &RequestContext,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut users = BTreeMap::<String, UserChanges>::new();
    for deletion in request.deletions {
        users.entry(deletion.name).or_default().deletions.push(deletion.mechanism);
    }
    for upsertion in request.upsertions {
        users.entry(upsertion.name.clone()).or_default().upsertions.push(upsertion);
    }
    let users = Vec::from_iter(users);

    let results = match backend(context).user_registry(&context.caller).await {
        Ok(registry) => run_changes(users.len(), &|index| Box::pin(alter(context, &registry, &users[index]))).await,
        Err(error) => vec![Err(rejection(error)); users.len()],
    };
    let results = users.into_iter().zip(results).map(|((user, _), result)| {
        let (error_code, error_message) = Rejection::fields(result);
        AlteredUser { user, error_code, error_message }
    });
    AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: results.collect() }
}

async fn alter(
    context: &RequestContext,
    registry: &State,
    (name, changes): &(String, UserChanges),
) -> Result<(), Rejection> {
    let mechanisms =
        changes.deletions.iter().copied().chain(changes.upsertions.iter().map(|it| it.mechanism)).collect();
    if distinct(mechanisms, |code: &i8| *code).iter().any(|code| code.is_repeated) {
        return Err(Rejection::new(
            ErrorCode::DUPLICATE_RESOURCE,
            "the request changes a credential twice; change it once",
        ));
    }
    if name.is_empty() {
        return Err(Rejection::new(ErrorCode::UNACCEPTABLE_CREDENTIAL, "the user name is empty; specify one"));
    }

    // To a Kafka client, its namespace is the cluster, so the users that it creates belong there.
    let needs_namespace = registry.user(name).is_none() && *context.namespace != *context.frontend.config.namespace;
    let change = AlterUser {
        name: name.clone(),
        kafka_namespace: needs_namespace.then(|| context.namespace.to_string()),
        credentials: changes.upsertions.iter().map(credential).collect::<Result<_, _>>()?,
        removed: changes.deletions.iter().map(|code| mechanism(*code).map(i32::from)).collect::<Result<_, _>>()?,
        ..AlterUser::default()
    };
    backend(context).alter_user(&context.caller, change).await.map_err(rejection)
}

fn credential(upsertion: &ScramCredentialUpsertion) -> Result<ScramCredential, Rejection> {
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    let credential =
        credential_of_salted(mechanism(upsertion.mechanism)?, iterations, &upsertion.salt, &upsertion.salted_password);
    let message = "the salted password has the wrong length; derive it with the hash of its mechanism";
    credential.ok_or_else(|| Rejection::new(ErrorCode::UNACCEPTABLE_CREDENTIAL, message))
}

fn mechanism(code: i8) -> Result<ScramMechanism, Rejection> {
    let known = ScramMechanism::try_from(i32::from(code)).ok().filter(|it| *it != ScramMechanism::Unspecified);
    let message = "the mechanism is unknown; use SCRAM-SHA-256 or SCRAM-SHA-512";
    known.ok_or_else(|| Rejection::new(ErrorCode::UNSUPPORTED_SASL_MECHANISM, message))
}

fn backend(context: &RequestContext) -> AccessAdmin {
    let backends = &context.frontend.backends;
    AccessAdmin::new(backends.topics.store().clone(), backends.host.clone())
}

fn rejection(error: Error) -> Rejection {
    let code = match error.code() {
        WeftCode::Unauthenticated | WeftCode::PermissionDenied => ErrorCode::CLUSTER_AUTHORIZATION_FAILED,
        WeftCode::InvalidArgument => ErrorCode::UNACCEPTABLE_CREDENTIAL,
        WeftCode::NotFound => ErrorCode::RESOURCE_NOT_FOUND,
        _ => return error.into(),
    };
    Rejection::new(code, error.message)
}
