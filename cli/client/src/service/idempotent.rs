//! Verifies with gRPC reflection that methods marked idempotent exist. A misspelled method would never be retried.

use std::time::Duration;

use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names;

use crate::call;

/// How long a service may take to respond to reflection.
const REFLECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a method could not be confirmed.
enum Unconfirmed {
    /// The service has no reflection or no reachable instance.
    NoReflection(Failure),
    /// Reflection shows that the service has no such method.
    NoSuchMethod(Failure),
}

/// Checks the values of `--idempotent` and `--add-idempotent`, and returns warnings.
///
/// `--idempotent` only warns: scripts may mark a method before they deploy it.
///
/// # Errors
/// Reflection shows that a method in `added` does not exist.
pub(super) async fn verify(target: &Target, replaced: &[String], added: &[String]) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    for entry in replaced.iter().chain(added) {
        match confirm(target, entry).await {
            Ok(()) => {}
            Err(Unconfirmed::NoSuchMethod(failure)) if added.contains(entry) => {
                return Err(failure.and("use --force to add it anyway"));
            }
            Err(Unconfirmed::NoSuchMethod(failure)) => warnings.push(failure.message),
            Err(Unconfirmed::NoReflection(failure)) => {
                warnings.push(format!("could not verify that {entry} exists: {}", failure.message));
            }
        }
    }
    Ok(warnings)
}

/// Returns a warning if reflection shows that the method `SERVICE/METHOD` does not exist.
pub(super) async fn unknown_method(target: &Target, entry: &str) -> Option<String> {
    match confirm(target, entry).await {
        Err(Unconfirmed::NoSuchMethod(failure)) => Some(failure.message),
        Ok(()) | Err(Unconfirmed::NoReflection(_)) => None,
    }
}

async fn confirm(target: &Target, entry: &str) -> Result<(), Unconfirmed> {
    // The node rejects malformed entries. SERVICE/* names no method, and only gRPC has reflection.
    let checkable = entry.split_once('/').filter(|(service, method)| *method != "*" && names::is_grpc(service));
    let checkable = checkable.filter(|(service, _)| !service.is_empty() && !service.contains(' '));
    let Some((service, method)) = checkable else { return Ok(()) };

    let reflection = async {
        let metadata = call::metadata(&[], &target.namespace)?;
        call::describe(target.channel().await?, service, &metadata).await
    };
    let descriptor = tokio::time::timeout(REFLECTION_TIMEOUT, reflection)
        .await
        .unwrap_or_else(|_| {
            Err(Failure::timed_out("the service did not respond to gRPC reflection", REFLECTION_TIMEOUT))
        })
        .map_err(Unconfirmed::NoReflection)?;
    call::find(&descriptor, method).map(drop).map_err(Unconfirmed::NoSuchMethod)
}

#[cfg(test)]
mod tests {
    use weft_cli_base::args::TargetFlags;

    use super::*;
    use crate::demo;

    fn target(address: std::net::SocketAddr) -> Target {
        Target::new(TargetFlags { server: vec![address.to_string()], ..TargetFlags::default() })
    }

    #[tokio::test]
    async fn a_service_without_reflection_causes_only_a_warning() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let target = target(listener.local_addr().expect("it is bound"));
        let server = tonic::transport::Server::builder().add_service(tonic_health::server::health_reporter().1);
        tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)));

        let methods = ["shop.Cart/Get".to_owned()];
        for (replaced, added) in [(&methods[..], &[][..]), (&[], &methods)] {
            let warnings = verify(&target, replaced, added).await.expect("no failure");
            assert!(matches!(&warnings[..], [only] if only.contains("could not verify that shop.Cart/Get")));
        }
    }

    #[tokio::test]
    async fn only_add_idempotent_rejects_a_method_that_does_not_exist() {
        let target = target(demo::serve("test").await.expect("the demo service"));
        let known = [format!("{}/Greet", demo::SERVICE)];
        let unknown = [format!("{}/Wave", demo::SERVICE)];

        assert_eq!(verify(&target, &[], &known).await.expect("it exists"), Vec::<String>::new());
        let warnings = verify(&target, &unknown, &[]).await.expect("only a warning");
        assert!(matches!(&warnings[..], [only] if only.contains("has no method \"Wave\"")), "{warnings:?}");
        assert!(verify(&target, &[], &unknown).await.is_err_and(|failure| failure.message.contains("--force")));
    }
}
