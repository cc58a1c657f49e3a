//! Finds the record of an idempotency key.
//!
//! A record's key depends on the feature level and on the service's routes. Both can change between a call and its retry, so a request
//! also looks where its record would have been stored otherwise.

use bytes::Bytes;
use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_routing::durable::{self, RequestDigests};
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::Error;

use crate::DurableCalls;
use crate::identity::{CallerIdentity, RequestHost};
use crate::plan::CallPlan;
use crate::request::BufferedCall;
use crate::store::{self, RecordChange, RecordKey, STORE_TIMEOUT, StoredRecord};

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
    /// The key that a node on the other side of feature level 5 uses, if it differs.
    other_level: Option<RecordKey>,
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
        let mut new = KeyedCallRecord { window_ms: plan.settings.idempotency_window_ms, ..KeyedCallRecord::default() };
        let (key, other_level, other_route) = if view.registry.supports(Feature::DurableCallRules) {
            new.fingerprint = digests.fingerprint.clone();
            new.owner = Some(digests.owner.clone());
            (key_if(host.is_routed), ownerless, (!routes.is_empty()).then(|| key_if(!host.is_routed)))
        } else {
            new.fingerprint = digests.ownerless_fingerprint.clone();
            (ownerless, key_if(host.is_routed), None)
        };
        let other_route = other_route.filter(|other| *other != key && *other != other_level);
        let other_level = Some(other_level).filter(|other| *other != key);

        let lookup = KeyLookup { key, digests, moved: None, new, tokenless_key, other_level: other_level.clone() };
        for key in other_level.into_iter().chain(other_route) {
            if let Some(found) = self.read_other(&lookup, &key).await? {
                return Ok(KeyLookup { key, moved: Some(found), other_level: None, ..lookup });
            }
        }
        Ok(lookup)
    }

    /// Checks that no node at the other feature level has taken the key meanwhile, as can happen while an upgrade is finalized. Both
    /// write before they read, so at least one notices. If the check fails, deletes the record that this request has `created`.
    pub(crate) async fn confirm_unique(&self, lookup: &KeyLookup, created: Option<&StoredRecord>) -> Result<(), Error> {
        let Some(other) = &lookup.other_level else { return Ok(()) };
        let failure = match self.read_other(lookup, other).await {
            Ok(None) => return Ok(()),
            Ok(Some(_)) => durable::in_progress(),
            // A concurrent retry may have completed this submission.
            Err(failure) if created.is_some_and(|it| it.record.submission.is_some()) => return Err(failure),
            Err(failure) => failure,
        };

        if let Some(created) = created {
            let mut decide = |record: Option<&KeyedCallRecord>| match record == Some(&created.record) {
                true => RecordChange::Delete,
                false => RecordChange::Keep,
            };
            let until = Instant::now() + STORE_TIMEOUT;
            self.update(&lookup.key, Some(created.clone()), until, &mut decide).await.map_err(store::unavailable)?;
        }
        Err(failure)
    }

    /// Reads a record under another key, unless it belongs to another host, whose current key that is.
    async fn read_other(&self, lookup: &KeyLookup, key: &RecordKey) -> Result<Option<StoredRecord>, Error> {
        let stored = self.read_until(key, Instant::now() + STORE_TIMEOUT).await.map_err(store::unavailable)?;
        Ok(stored.filter(|stored| match (&stored.record.owner, &lookup.new.owner) {
            (Some(owner), Some(own)) => owner.host == own.host,
            _ => true,
        }))
    }
}
