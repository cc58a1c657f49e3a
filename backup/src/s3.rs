//! Opens a backup location in an S3 bucket, configured by the environment.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};

use crate::error::Error;
use crate::location::{Stores, explained};

/// A failed request is not retried after this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// If `false`, credentials come from the instance metadata service.
const MACHINE_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";
/// The number of attempts per request, including the first.
const MAX_ATTEMPTS: &str = "AWS_MAX_ATTEMPTS";

/// A setting of the HTTP client: the variable that overrides it, and its default.
type ClientDefault = (&'static str, ClientConfigKey, &'static str);

/// A download that stalls is retried soon, and one that makes progress has enough time for an object over a slow network.
const READ_DEFAULTS: &[ClientDefault] =
    &[("AWS_READ_TIMEOUT", ClientConfigKey::ReadTimeout, "20s"), ("AWS_TIMEOUT", ClientConfigKey::Timeout, "10m")];
/// Uploads have no read timeout, because it would include the time to send the object.
const WRITE_DEFAULTS: &[ClientDefault] = &[("AWS_TIMEOUT", ClientConfigKey::Timeout, "2m")];

/// Opens `BUCKET/PREFIX`. Sends no request.
pub(crate) fn open(location: &str) -> Result<Stores, Error> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    if bucket.is_empty() {
        return Err(Error::Refused("the bucket is missing: write s3://BUCKET/PREFIX".to_owned()));
    }
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true).with_retry(retry()?);
    // Objects are deleted one at a time, and not all stores have the bulk operation.
    let builder = builder.with_disable_bulk_delete(true);
    let machine = std::env::var(MACHINE_DISABLED).is_ok_and(|disabled| disabled.eq_ignore_ascii_case("false"));
    if let Some(missing) = missing(&builder, machine) {
        return Err(Error::Refused(format!(
            "s3://{location}: set {missing} to the store's credentials, or {MACHINE_DISABLED}=false to use this \
             machine's credentials, as on EC2"
        )));
    }
    let builder = with_tls(builder);
    let build = |defaults: &[ClientDefault]| {
        let unset = defaults.iter().filter(|(variable, ..)| std::env::var_os(variable).is_none());
        let builder =
            unset.fold(builder.clone(), |builder, (_, key, value)| builder.with_config(Key::Client(*key), *value));
        builder.build().map_err(|error| Error::Location(format!("s3://{location}: {}", explained(&error))))
    };
    let reader = build(READ_DEFAULTS)?;
    let writer = build(WRITE_DEFAULTS)?;

    let (prefix, encoded) = prefixes(prefix);
    let under =
        |store: &AmazonS3, prefix: Path| Arc::new(PrefixStore::new(store.clone(), prefix)) as Arc<dyn ObjectStore>;
    Ok(Stores {
        encoded: encoded.map(|encoded| under(&reader, encoded)),
        reader: under(&reader, prefix.clone()),
        writer: under(&writer, prefix),
        directory: None,
    })
}

/// Returns the prefix as it is written and, if it differs, the percent-encoded one that release 2 used.
fn prefixes(prefix: &str) -> (Path, Option<Path>) {
    let encoded = Path::from(prefix);
    let segments: Vec<&str> = prefix.split('/').filter(|segment| !segment.is_empty()).collect();
    match Path::parse(segments.join("/")) {
        Ok(literal) if literal != encoded => (literal, Some(encoded)),
        // Control characters and the segments `.` and `..` can only be used encoded.
        _ => (encoded, None),
    }
}

fn retry() -> Result<RetryConfig, Error> {
    let mut retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    if let Ok(text) = std::env::var(MAX_ATTEMPTS) {
        let retries = text.parse::<usize>().ok().and_then(|attempts| attempts.checked_sub(1));
        let invalid = || Error::Refused(format!("{MAX_ATTEMPTS} is {text:?}: use a number of at least 1"));
        retry.max_retries = retries.ok_or_else(invalid)?;
    }
    Ok(retry)
}

fn with_tls(builder: AmazonS3Builder) -> AmazonS3Builder {
    // The HTTP client uses the process's default provider. An error means that one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // The client fails to start on a system without CA certificates, even for plain HTTP, unless it is configured to
    // use none.
    if rustls_native_certs::load_native_certs().certs.is_empty() {
        return builder.with_config(Key::Client(ClientConfigKey::NoSystemCertificates), "true");
    }
    builder
}

/// Returns the credential variables that are missing. The instance metadata service is used only on request, because on other
/// machines it takes a long time to fail.
fn missing(store: &AmazonS3Builder, machine: bool) -> Option<String> {
    let has = |key: Key| store.get_config_value(&key).is_some_and(|value| !value.is_empty());
    let keys = [("AWS_ACCESS_KEY_ID", Key::AccessKeyId), ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey)];
    let missing: Vec<&str> = keys.into_iter().filter(|(_, key)| !has(*key)).map(|(name, _)| name).collect();
    let others = [
        machine || has(Key::MetadataEndpoint),
        has(Key::WebIdentityTokenFile) && has(Key::RoleArn),
        has(Key::ContainerCredentialsRelativeUri),
        has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile),
        // A public bucket needs no credentials.
        store.get_config_value(&Key::SkipSignature).is_some_and(|skips| skips != "false"),
    ];
    let is_complete = missing.is_empty() || (missing.len() == keys.len() && others.contains(&true));
    (!is_complete).then(|| missing.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_prefix_as_it_is_written() {
        for (written, literal, encoded) in [
            ("", "", None),
            ("/a b//c/", "a b/c", None),
            ("büro/~me", "büro/~me", Some("b%C3%BCro/%7Eme")),
            ("50%25", "50%25", Some("50%2525")),
            ("a/..", "a/%2E%2E", None),
        ] {
            let (prefix, fallback) = prefixes(written);
            assert_eq!(prefix.to_string(), literal);
            assert_eq!(fallback.map(|path| path.to_string()).as_deref(), encoded);
        }
    }

    #[test]
    fn names_missing_credentials_without_a_request() {
        let id = Key::AccessKeyId;
        let secret = Key::SecretAccessKey;
        let role = Key::RoleArn;
        for (set, machine, wanted) in [
            (&[id][..], false, Some("AWS_SECRET_ACCESS_KEY")),
            (&[], false, Some("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")),
            (&[secret], true, Some("AWS_ACCESS_KEY_ID")),
            (&[role], false, Some("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")),
            (&[id, secret], false, None),
            (&[], true, None),
            (&[role, Key::WebIdentityTokenFile], false, None),
            (&[Key::ContainerCredentialsRelativeUri], false, None),
        ] {
            let store = set.iter().fold(AmazonS3Builder::new(), |store, key| store.with_config(*key, "x"));
            assert_eq!(missing(&store, machine).as_deref(), wanted, "{set:?}, {machine}");
        }
        assert_eq!(missing(&AmazonS3Builder::new().with_skip_signature(true), false), None);
    }
}
