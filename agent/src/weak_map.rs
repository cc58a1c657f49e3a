//! State that connections share, and that ends with the last of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

pub(crate) struct WeakMap<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    values: BTreeMap<K, Weak<V>>,
    /// The size at which the entries of dropped values are removed.
    sweep_at: usize,
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        WeakMap(Mutex::new(Entries { values: BTreeMap::new(), sweep_at: 0 }))
    }
}

impl<K: Ord, V> WeakMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<Arc<V>> {
        self.0.lock().values.get(key)?.upgrade()
    }

    /// Returns the key's value if it `is_usable`, and otherwise replaces it.
    pub(crate) fn get_or_insert(&self, key: K, is_usable: fn(&V) -> bool, create: impl FnOnce() -> V) -> Arc<V> {
        let mut entries = self.0.lock();
        if let Some(value) = entries.values.get(&key).and_then(Weak::upgrade).filter(|value| is_usable(value)) {
            return value;
        }
        if entries.values.len() >= entries.sweep_at {
            entries.values.retain(|_, value| value.strong_count() > 0);
            entries.sweep_at = 2 * entries.values.len() + 16;
        }
        let value = Arc::new(create());
        entries.values.insert(key, Arc::downgrade(&value));
        value
    }
}
