//! Finds the record of an idempotency key.
//!
//! A record's key depends on the service's routes, which can change between a call and its retry. Records from below feature level 5
//! have no owner and another key, and live for up to 30 days. A request therefore also looks in both places.

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_routing::durable::RequestDigests;
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::Error;

use crate::DurableCalls;
use crate::identity::{CallerIdentity, RequestHost};
use crate::plan::CallPlan;
use crate::request::BufferedCall;
use crate::store::{self, RecordKey, STORE_TIMEOUT, StoredRecord};

/// Where a request's record is, or is to be created.
pub(crate) struct KeyLookup {
    pub(crate) key: RecordKey,
    pub(crate) digests: RequestDigests,
    /// The record, if it was found under another key than the current one. No new record may be created there.
    pub(crate) moved: Option<StoredRecord>,
    /// The fields that a new record has in every state.
    pub(crate) new: KeyedCallRecord,
    /// What selects the record apart from the request's opaque token, if the token is part of `key`.
    pub(crate) tokenless_key: Option<Bytes>,
}

impl DurableCalls {
    pub(crate) async fn look_up(&self, plan: &CallPlan, call: &BufferedCall, key: &str) -> Result<KeyLookup, Error> {
        let view = self.view();
        let routes = view.registry.service(&plan.namespace, &plan.service).map_or(&[][..], |it| it.http_routes());
        let host = RequestHost::new(&view.registry, routes, call);
        let identity = CallerIdentity { settings: &plan.settings, call };
        let digests = identity.digests(&host, &|token| self.0.parts.access.verifies(token));

        let record_key =
            |digest| RecordKey { namespace: plan.namespace.clone(), service: plan.service.clone(), digest };
        let key_if = |is_routed: bool| record_key(identity.key_digest(key, host.name.as_deref().filter(|_| is_routed)));
        let ownerless = record_key(identity.ownerless_key_digest(key));
        let tokenless_key = identity.tokenless_key_digest(key, host.public_name.as_deref());
        let new = KeyedCallRecord {
            window_ms: plan.settings.idempotency_window_ms,
            fingerprint: digests.fingerprint.clone(),
            owner: Some(digests.owner.clone()),
            ..KeyedCallRecord::default()
        };
        let lookup = KeyLookup { key: key_if(host.is_routed), digests, moved: None, new, tokenless_key };

        let mut other_keys = vec![ownerless];
        if !routes.is_empty() {
            other_keys.push(key_if(!host.is_routed));
        }
        other_keys.dedup();
        other_keys.retain(|other| *other != lookup.key);
        for key in other_keys {
            if let Some(found) = self.read_other(&lookup, &key).await? {
                return Ok(KeyLookup { key, moved: Some(found), ..lookup });
            }
        }
        Ok(lookup)
    }

    /// Reads a record under another key, unless it belongs to another host, whose current key that is.
    async fn read_other(&self, lookup: &KeyLookup, key: &RecordKey) -> Result<Option<StoredRecord>, Error> {
        let stored = self.read_until(key, Instant::now() + STORE_TIMEOUT).await.map_err(store::unavailable)?;
        Ok(stored
            .filter(|stored| stored.record.owner.as_ref().is_none_or(|owner| owner.host == lookup.digests.owner.host)))
    }
}
