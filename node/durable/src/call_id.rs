//! The ID of a queued call, which tells any node where its record is.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use weft_cluster_registry::registry::names;

use crate::fingerprint::DIGEST_BYTES;
use crate::store::RecordKey;

/// The beginning of every ID. It distinguishes the URL of a call from the paths of users' services.
pub const CALL_ID_PREFIX: &str = "weftcall_";
/// The length of an ID's random part.
pub(crate) const SECRET_BYTES: usize = 16;

/// A parsed ID. Its text is the prefix and then, in base64url, the digest, the secret and `NAMESPACE/SERVICE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallId {
    pub(crate) key: RecordKey,
    pub(crate) secret: Bytes,
}

impl CallId {
    pub(crate) fn parse(text: &str) -> Option<CallId> {
        let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(CALL_ID_PREFIX)?).ok()?;
        let (digest, rest) = bytes.split_at_checked(DIGEST_BYTES)?;
        let (secret, name) = rest.split_at_checked(SECRET_BYTES)?;
        let (namespace, service) = std::str::from_utf8(name).ok()?.split_once('/')?;
        names::check("namespace", namespace).and(names::check_service("service", service)).ok()?;
        let digest = Bytes::copy_from_slice(digest);
        let key = RecordKey { namespace: namespace.to_owned(), service: service.to_owned(), digest };
        Some(CallId { key, secret: Bytes::copy_from_slice(secret) })
    }

    pub(crate) fn to_text(&self) -> String {
        let RecordKey { namespace, service, digest } = &self.key;
        let bytes = [&digest[..], &self.secret[..], namespace.as_bytes(), b"/", service.as_bytes()].concat();
        format!("{CALL_ID_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = "weftcall_ZGRkZGRkZGRkZGRkZGRkZHNzc3Nzc3Nzc3Nzc3Nzc3NldS9odHRwOmJhbms";

    #[test]
    fn an_id_keeps_its_text() {
        let key = RecordKey { namespace: "eu".into(), service: "http:bank".into(), digest: vec![b'd'; 16].into() };
        let id = CallId { key, secret: vec![b's'; 16].into() };
        assert_eq!(id.to_text(), GOLDEN);
        assert_eq!(CallId::parse(GOLDEN), Some(id));
    }

    #[test]
    fn fuzz_ids() {
        weft_fuzz::run(&[GOLDEN.into()], |input| {
            let text = String::from_utf8_lossy(input);
            assert!(CallId::parse(&text).is_none_or(|id| id.to_text() == text));
        });
    }
}
