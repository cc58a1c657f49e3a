//! Turns the labels of pods into instance metadata.

use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};

use crate::objects::Labels;

/// Returns the labels of a pod by namespace and name, or `None` if they are not known.
pub(super) type PodLabels<'a> = &'a dyn Fn(&str, &str) -> Option<Labels>;

/// Adds labels to an instance's metadata, and returns how many of them exceed its limits.
///
/// Existing entries are never replaced. Short keys go first, because subsets use keys such as `version` and tools add long ones.
pub(super) fn add_labels(metadata: &mut Labels, labels: Labels) -> usize {
    let mut labels: Vec<_> = labels.into_iter().filter(|(key, _)| !metadata.contains_key(key)).collect();
    labels.sort_by_key(|(key, _)| key.len());
    let mut bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    let mut omitted = 0;
    for (key, value) in labels {
        let label_bytes = key.len() + value.len();
        if metadata.len() < INSTANCE_METADATA_MAX && bytes + label_bytes <= INSTANCE_METADATA_BYTES_MAX {
            bytes += label_bytes;
            metadata.insert(key, value);
        } else {
            omitted += 1;
        }
    }
    omitted
}
