//! Subsets: the instances of a service that have certain metadata.

use std::collections::BTreeMap;

use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Policy, Subset};

use crate::registry::names::shown;

/// A malformed subset. The message includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SubsetError(String);

impl From<SubsetError> for String {
    fn from(error: SubsetError) -> String {
        error.to_string()
    }
}

/// Formats a subset as `version=v2,track=stable`.
pub fn subset_name(subset: &Subset) -> String {
    let entries: Vec<String> = subset.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
    entries.join(",")
}

/// Parses a subset such as `version=v2,track=stable`.
///
/// # Errors
/// Returns a message with the remedy if an entry is malformed or a name is repeated.
pub fn parse_subset(text: &str) -> Result<Subset, SubsetError> {
    let mut metadata = BTreeMap::new();
    for entry in text.split(',') {
        let Some((name, value)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(SubsetError(format!(
                "{} is not a subset: use NAME=VALUE, with commas between entries",
                shown(text)
            )));
        };
        if metadata.insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(SubsetError(format!(
                "the subset {} has {} twice: give each name once",
                shown(text),
                shown(name)
            )));
        }
    }
    Ok(Subset { metadata })
}

/// Returns whether an instance belongs to a subset.
pub fn in_subset(subset: &Subset, instance: &InstanceRecord) -> bool {
    selects(subset, &instance.metadata)
}

/// Returns whether `metadata` contains all entries of a subset.
pub(crate) fn selects(subset: &Subset, metadata: &BTreeMap<String, String>) -> bool {
    subset.metadata.iter().all(|(name, value)| metadata.get(name) == Some(value))
}

/// Returns the distinct subsets that the policies name, in the order of their first use.
pub fn subsets(policies: &[Policy]) -> Vec<&Subset> {
    let mut distinct = Vec::new();
    for policy in policies {
        let split = policy.split.iter().map(|target| &target.subset);
        let routes = policy.header_routes.iter().map(|route| &route.subset);
        let mirror = policy.mirror.iter().map(|mirror| &mirror.subset);
        for subset in split.chain(routes).chain(mirror).flatten() {
            if !distinct.contains(&subset) {
                distinct.push(subset);
            }
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_malformed_subsets() {
        for text in ["", "v2", "=v2", "version=v2,", "version=v1,version=v2"] {
            assert!(parse_subset(text).is_err(), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn a_subset_survives_formatting(text in "[ab=,:é]{0,12}") {
            if let Ok(subset) = parse_subset(&text) {
                prop_assert_eq!(parse_subset(&subset_name(&subset)), Ok(subset));
            }
        }
    }
}
