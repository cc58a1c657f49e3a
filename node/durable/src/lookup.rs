//! Finds the record of an idempotency key.
//!
//! A record's key depends on the service's routes and on the feature level, which can change between a call and its retry. Records
//! live for up to 30 days after their call, so a request also looks under the keys that it would have had.

use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_routing::durable::{self, RequestDigests};
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::Error;

use crate::DurableCalls;
use crate::identity::{CallerIdentity, OpaqueTokens, RequestHost, level_6};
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
    /// The key that a node at the other feature level uses, if it differs.
    other_level: Option<RecordKey>,
}

impl DurableCalls {
    pub(crate) async fn look_up(&self, plan: &CallPlan, call: &BufferedCall, key: &str) -> Result<KeyLookup, Error> {
        let view = self.view();
        let routes = view.registry.service(&plan.namespace, &plan.service).map_or(&[][..], |it| it.http_routes());
        let host = RequestHost::new(&view.registry, routes, call);
        let identity = CallerIdentity { settings: &plan.settings, call };
        let digests = identity.digests(&host, &|token| self.0.parts.access.verifies(token));
        let new = KeyedCallRecord {
            window_ms: plan.settings.idempotency_window_ms,
            fingerprint: digests.fingerprint.clone(),
            owner: Some(digests.owner.clone()),
            ..KeyedCallRecord::default()
        };

        let record_key =
            |digest| RecordKey { namespace: plan.namespace.clone(), service: plan.service.clone(), digest };
        let digest_if =
            |is_routed: bool, tokens| identity.key_digest(key, host.name.as_deref().filter(|_| is_routed), tokens);
        let at_level_6 = level_6::opaque_tokens(key);
        let tokens = if view.registry.supports(Feature::CallKeyOwners) { OpaqueTokens::Ignored } else { at_level_6 };
        let current = digest_if(host.is_routed, tokens);

        // The key of the other level is read in both directions, because another node may have seen the level rise first.
        let of_this_host = [at_level_6, OpaqueTokens::Ignored].map(|tokens| digest_if(host.is_routed, tokens));
        let mut others = of_this_host.to_vec();
        others.push(identity.ownerless_key_digest(key));
        if !routes.is_empty() {
            others.extend([at_level_6, OpaqueTokens::Ignored].map(|tokens| digest_if(!host.is_routed, tokens)));
        }
        for (index, digest) in others.iter().enumerate() {
            if *digest == current || others[..index].contains(digest) {
                continue;
            }
            let key = record_key(digest.clone());
            let stored = self.read_until(&key, Instant::now() + STORE_TIMEOUT).await.map_err(store::unavailable)?;
            let Some(stored) = stored else { continue };
            // Any other key can be the current one of another host.
            let has_same_host = stored.record.owner.as_ref().is_none_or(|owner| owner.host == digests.owner.host);
            if has_same_host || of_this_host.contains(digest) {
                return Ok(KeyLookup { key, digests, moved: Some(stored), new, other_level: None });
            }
        }
        let other_level = of_this_host.into_iter().find(|digest| *digest != current).map(record_key);
        Ok(KeyLookup { key: record_key(current), digests, moved: None, new, other_level })
    }

    /// Checks that no node at the other feature level has taken the key meanwhile, as can happen while an upgrade is finalized. Both
    /// write before they read, so at least one notices. If the check fails, deletes the record that this request has `created`.
    pub(crate) async fn confirm_unique(&self, lookup: &KeyLookup, created: Option<&StoredRecord>) -> Result<(), Error> {
        let Some(other) = &lookup.other_level else { return Ok(()) };
        let failure = match self.read_until(other, Instant::now() + STORE_TIMEOUT).await.map_err(store::unavailable) {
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
}
