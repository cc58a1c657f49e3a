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

/// Returns a warning if changing a service's policies from `before` to `after` sends real calls to instances that were mirrors.
/// `instances` holds the address and the metadata of each instance.
pub fn released_mirror_warning<'a>(
    before: &[Policy],
    after: &[Policy],
    instances: impl Iterator<Item = (&'a str, &'a BTreeMap<String, String>)>,
) -> Option<String> {
    const SHOWN_MAX: usize = 5;
    let is_released = |metadata: &BTreeMap<String, String>| {
        is_mirror(before, metadata) && !is_mirror(after, metadata) && takes_calls(after, metadata)
    };
    let released: Vec<&str> = instances.filter(|(_, metadata)| is_released(metadata)).map(|it| it.0).collect();
    let more =
        if released.len() > SHOWN_MAX { format!(" and {} more", released.len() - SHOWN_MAX) } else { String::new() };
    (!released.is_empty()).then(|| {
        format!(
            "former mirror instances now receive real calls: {}{more}; to keep them out, deregister them or exclude \
             them with `weft service split`",
            released[..released.len().min(SHOWN_MAX)].join(", ")
        )
    })
}

fn is_mirror(policies: &[Policy], metadata: &BTreeMap<String, String>) -> bool {
    policies.iter().filter_map(|policy| policy.mirror.as_ref()?.subset.as_ref()).any(|subset| selects(subset, metadata))
}

/// Returns whether any real call can reach an instance that is not a mirror.
fn takes_calls(policies: &[Policy], metadata: &BTreeMap<String, String>) -> bool {
    let splits_all_calls = policies.iter().any(|policy| policy.method.is_empty() && !policy.split.is_empty());
    let targets = policies.iter().flat_map(|policy| &policy.split).filter(|target| target.percent > 0);
    let routed = policies.iter().flat_map(|policy| &policy.header_routes).map(|route| &route.subset);
    let mut subsets = targets.map(|target| &target.subset).chain(routed).flatten();
    !splits_all_calls || subsets.any(|subset| selects(subset, metadata))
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

    #[test]
    fn warns_only_if_a_former_mirror_can_get_real_calls() {
        use weft_proto::v1::{Mirror, SplitTarget};
        let subset = |text: &str| parse_subset(text).expect("a valid subset");
        let mirror =
            |text| Policy { mirror: Some(Mirror { subset: Some(subset(text)), percent: 5 }), ..Policy::default() };
        let split = |text| Policy {
            split: vec![SplitTarget { subset: Some(subset(text)), percent: 100 }],
            ..Policy::default()
        };
        let instances = [("a:1", subset("v=1").metadata), ("b:1", subset("v=2").metadata)];
        for (after, warns) in [
            (Policy::default(), true),
            (mirror("v=3"), true),
            (mirror("v=2"), false),
            (split("v=1"), false),
            (split("v=2"), true),
            (Policy { method: "Get".into(), ..split("v=1") }, true),
        ] {
            let listed = instances.iter().map(|(address, metadata)| (*address, metadata));
            let warning = released_mirror_warning(&[mirror("v=2")], std::slice::from_ref(&after), listed);
            assert_eq!(warning.is_some_and(|text| text.contains("calls: b:1;")), warns, "{after:?}");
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
