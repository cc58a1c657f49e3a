//! Encodes observed events as CloudEvents JSON, once for all observers of a topic that accept the same format.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::{ObservedEvent, QualifiedName};
use weft_cluster_base::ids::TopicId;
use weft_formats::cloudevents;
use weft_proto::v1::Error;

use super::EventsState;
use super::accept::DataFormat;
use super::observe::DecodedEvent;

/// The size of all caches of a node together.
const TOTAL_BYTES_MAX: usize = 32 << 20;
/// The size of one cache. It must span the distance between the fastest and the slowest observer to be of use to both.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The overhead of a cached document, in addition to its text.
const ENTRY_BYTES: usize = 128;

/// A node's caches, by topic and accepted format.
#[derive(Default)]
pub(crate) struct DocumentCaches {
    caches: Mutex<BTreeMap<(TopicId, String), Weak<DocumentCache>>>,
    /// Every cache holds a clone, so the reference count is their number plus one.
    live: Arc<()>,
}

/// Exists as long as it has an observer.
struct DocumentCache {
    entries: Mutex<RecentDocuments>,
    live: Arc<()>,
}

/// The schema's ID, which affects the content type and conversions, then the partition and offset.
type DocumentKey = (Option<u64>, u32, u64);

/// Evicts the oldest document first.
#[derive(Default)]
struct RecentDocuments {
    documents: BTreeMap<DocumentKey, Arc<Document>>,
    ages: VecDeque<DocumentKey>,
    bytes: usize,
}

/// An event as CloudEvents JSON.
pub(super) struct Document {
    pub(super) json: Box<[u8]>,
    /// Event data that is JSON keeps the line breaks between its members.
    pub(super) is_multiline: bool,
}

/// Encodes the events of one observer.
pub(super) struct DocumentEncoder {
    sessions: SessionManager,
    topic: QualifiedName,
    topic_id: TopicId,
    accepted: DataFormat,
    cache: Arc<DocumentCache>,
}

impl DocumentCaches {
    fn cache(&self, topic: TopicId, format: &str) -> Arc<DocumentCache> {
        let key = (topic, format.to_owned());
        let mut caches = self.caches.lock();
        if let Some(cache) = caches.get(&key).and_then(Weak::upgrade) {
            return cache;
        }
        caches.retain(|_, cache| cache.strong_count() > 0);
        let cache = Arc::new(DocumentCache { entries: Mutex::default(), live: self.live.clone() });
        caches.insert(key, Arc::downgrade(&cache));
        cache
    }
}

impl DocumentCache {
    fn bytes_max(&self) -> usize {
        CACHE_BYTES_MAX.min(TOTAL_BYTES_MAX / Arc::strong_count(&self.live))
    }
}

impl RecentDocuments {
    fn insert(&mut self, key: DocumentKey, document: &Arc<Document>, bytes_max: usize) {
        let cost = |document: &Document| ENTRY_BYTES + document.json.len();
        // Two observers can encode the same event at once.
        if self.documents.contains_key(&key) {
            return;
        }
        self.documents.insert(key, document.clone());
        self.ages.push_back(key);
        self.bytes += cost(document);
        while self.bytes > bytes_max
            && let Some(oldest) = self.ages.pop_front().and_then(|key| self.documents.remove(&key))
        {
            self.bytes -= cost(&oldest);
        }
    }
}

impl DocumentEncoder {
    pub(super) fn new(
        node: &EventsState,
        topic: QualifiedName,
        topic_id: TopicId,
        accepted: DataFormat,
    ) -> DocumentEncoder {
        let cache = node.documents.cache(topic_id, accepted.text());
        DocumentEncoder { sessions: node.sessions.clone(), topic, topic_id, accepted, cache }
    }

    /// Returns a function that encodes events, for use until the next read.
    pub(super) fn for_current_schema(&self) -> impl Fn(ObservedEvent) -> Result<Arc<Document>, Error> {
        let schema = self.sessions.schema_of(self.topic_id).map(|schema| schema.id());
        let is_shared = Arc::strong_count(&self.cache) > 1;
        move |observed| {
            if !is_shared {
                return self.encode(observed);
            }
            let key = (schema, observed.partition, observed.offset);
            if let Some(document) = self.cache.entries.lock().documents.get(&key) {
                return Ok(document.clone());
            }
            let document = self.encode(observed)?;
            self.cache.entries.lock().insert(key, &document, self.cache.bytes_max());
            Ok(document)
        }
    }

    fn encode(&self, observed: ObservedEvent) -> Result<Arc<Document>, Error> {
        let mut json = Vec::new();
        cloudevents::write_json(&DecodedEvent::decode(observed, &self.accepted)?.delivered(&self.topic), &mut json);
        let is_multiline = json.contains(&b'\n') || json.contains(&b'\r');
        Ok(Arc::new(Document { json: json.into(), is_multiline }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_oldest_documents_and_one_over_the_limit() {
        let document = |bytes| Arc::new(Document { json: vec![b'x'; bytes].into(), is_multiline: false });
        let bytes_max = 2 * (ENTRY_BYTES + 10);
        let mut recent = RecentDocuments::default();
        for offset in [7, 3, 3, 5] {
            recent.insert((None, 0, offset), &document(10), bytes_max);
        }
        assert_eq!(Vec::from_iter(recent.documents.keys().map(|key| key.2)), [3, 5]);
        recent.insert((None, 0, 9), &document(bytes_max), bytes_max);
        assert_eq!((recent.documents.len(), recent.bytes), (0, 0));
    }

    #[test]
    fn observers_share_a_cache_by_topic_and_format_under_one_limit() {
        let caches = DocumentCaches::default();
        let first = caches.cache(TopicId(1), "");
        assert!(Arc::ptr_eq(&first, &caches.cache(TopicId(1), "")));
        assert!(!Arc::ptr_eq(&first, &caches.cache(TopicId(1), "application/cbor")));
        let others = Vec::from_iter((2..100).map(|topic| caches.cache(TopicId(topic), "")));
        assert!(first.bytes_max() * (1 + others.len()) <= TOTAL_BYTES_MAX);
        drop(others);
        assert_eq!(first.bytes_max(), CACHE_BYTES_MAX);
    }
}
