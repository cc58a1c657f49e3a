//! Opens a backup location in an S3 bucket, configured by the environment.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};
use weft_common::address::redact_url;

use crate::error::{Error, explained};
use crate::store::outage::OutageRetries;
use crate::store::stores::Stores;

/// How often `object_store` repeats a request at once. That resumes a download or a listing, whereas [`OutageRetries`] restarts it.
const REQUEST_RETRIES: usize = 3;
/// No request is repeated at once after this time.
const REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// If `false`, credentials come from the instance metadata service.
const MACHINE_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";
/// The number of attempts per operation, including the first.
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
    let attempts_max = attempts_max()?;
    let max_retries = if attempts_max.is_some() { 0 } else { REQUEST_RETRIES };
    let retry = RetryConfig { max_retries, retry_timeout: REQUEST_RETRY_TIMEOUT, ..RetryConfig::default() };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true).with_retry(retry);
    // Objects are deleted one at a time, and not all stores have the bulk operation.
    let builder = builder.with_disable_bulk_delete(true);
    let machine = std::env::var(MACHINE_DISABLED).is_ok_and(|disabled| disabled.eq_ignore_ascii_case("false"));
    if let Some(missing) = missing(&builder, machine) {
        return Err(Error::Refused(format!(
            "s3://{location}: set {missing} to the store's credentials, or {MACHINE_DISABLED}=false to use this \
             machine's credentials, as on EC2"
        )));
    }
    check_endpoints(&builder)?;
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
        retries: Some(Arc::new(OutageRetries::new(attempts_max.unwrap_or(u32::MAX)))),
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

fn attempts_max() -> Result<Option<u32>, Error> {
    let Ok(text) = std::env::var(MAX_ATTEMPTS) else { return Ok(None) };
    match text.parse() {
        Ok(attempts @ 1..) => Ok(Some(attempts)),
        _ => Err(Error::Refused(format!("{MAX_ATTEMPTS} is {text:?}: use a number of at least 1"))),
    }
}

/// `object_store` panics at the first request to an endpoint that is not a URL.
fn check_endpoints(store: &AmazonS3Builder) -> Result<(), Error> {
    for endpoint in [Key::Endpoint, Key::S3Endpoint].iter().filter_map(|key| store.get_config_value(key)) {
        let is_http = reqwest::Url::parse(&endpoint).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        if !is_http || !endpoint.contains("://") || !endpoint.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::Refused(format!(
                "the S3 endpoint {:?} is not a URL: set AWS_ENDPOINT_URL to one such as https://minio.example:9000",
                redact_url(&endpoint)
            )));
        }
    }
    Ok(())
}

fn with_tls(builder: AmazonS3Builder) -> AmazonS3Builder {
    // The HTTP client uses the process's default provider. An error means that one is already installed.
    #[expect(deprecated, reason = "Weft uses ring, although it has no post-quantum key exchange")]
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
    fn rejects_an_endpoint_that_is_not_a_url() {
        let is_valid = |endpoint: &str| check_endpoints(&AmazonS3Builder::new().with_endpoint(endpoint)).is_ok();
        assert!(["http://127.0.0.1:9000", "https://minio.example/"].into_iter().all(is_valid));
        assert!(!["127.0.0.1:9000", "minio:9000", "http:minio", "http://minio ", ""].into_iter().any(is_valid));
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
