//! Verifies the Standard Webhooks signatures that a receiver gets.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use ring::hmac;

pub(super) const OLD_SECRET: &str = "whsec_AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB";
pub(super) const NEW_SECRET: &str = "whsec_AgICAgICAgICAgICAgICAgICAgICAgIC";

/// The signatures of all requests. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct SignatureLog(Arc<Mutex<Vec<SignedRequest>>>);

struct SignedRequest {
    event_id: String,
    message_id: String,
    /// The secrets with which the request verifies.
    secrets: Vec<&'static str>,
}

impl SignatureLog {
    /// Records which secrets have signed a request.
    pub(super) fn verify(&self, headers: &HeaderMap, body: &[u8]) {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let content = [format!("{}.{}.", text("webhook-id"), text("webhook-timestamp")).as_bytes(), body].concat();
        let has_signed = |secret: &&str| {
            let key = STANDARD.decode(secret.trim_start_matches("whsec_")).expect("Base64");
            let signature = STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &content));
            text("webhook-signature").split(' ').any(|found| found.strip_prefix("v1,") == Some(signature.as_str()))
        };
        let request = SignedRequest {
            event_id: text("ce-id").to_owned(),
            message_id: text("webhook-id").to_owned(),
            secrets: [OLD_SECRET, NEW_SECRET].into_iter().filter(has_signed).collect(),
        };
        self.0.lock().expect("no holder panics").push(request);
    }

    /// Asserts that all requests were signed, with each stage of the rotation, and that each of the `events` has one ID of its own.
    pub(super) fn assert_rotated(&self, events: u64) {
        let requests = self.0.lock().expect("no holder panics");
        let stages: BTreeSet<_> = requests.iter().map(|request| request.secrets.clone()).collect();
        assert_eq!(stages, [vec![OLD_SECRET], vec![OLD_SECRET, NEW_SECRET], vec![NEW_SECRET]].into());

        let ids: BTreeSet<_> = requests.iter().map(|request| &request.message_id).collect();
        let pairs: BTreeSet<_> = requests.iter().map(|request| (&request.event_id, &request.message_id)).collect();
        assert!(requests.len() as u64 > events, "some events were redelivered");
        assert_eq!([ids.len() as u64, pairs.len() as u64], [events; 2]);
    }

    pub(super) fn assert_unsigned(&self) {
        assert!(self.0.lock().expect("no holder panics").iter().all(|request| request.message_id.is_empty()));
    }
}
