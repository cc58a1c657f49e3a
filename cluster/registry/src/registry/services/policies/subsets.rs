//! Checks the subsets of policies against the registered instances.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::{Error, Policy, Subset};

use super::rules::field_name;
use crate::policy::{selects, subset_name};
use crate::registry::apply::failed_precondition;
use crate::registry::names::shown;

/// Maximum number of metadata entries that an error lists.
const SUGGESTIONS_MAX: usize = 5;
const OVERRIDE: &str = "or set allow_empty_subsets (--force)";

/// Checks that every subset that a change sends calls to has an instance. `instances` holds the metadata of each instance.
///
/// Settings that are the same in `previous` pass, so that a subset whose instances are gone does not block other changes.
///
/// # Errors
/// `FAILED_PRECONDITION`, with the field, the subset and the remedy.
pub fn check_subsets(
    policies: &[Policy],
    previous: &[Policy],
    instances: &[&BTreeMap<String, String>],
) -> Result<(), Error> {
    let unset = Policy::default();
    for policy in policies {
        let before = previous.iter().find(|before| before.method == policy.method).unwrap_or(&unset);
        let split = policy.split.iter().filter(|target| target.percent > 0 && policy.split != before.split);
        for subset in split.flat_map(|target| &target.subset) {
            require_instance(&field_name(policy, "split"), subset, instances)?;
        }
        let routes = policy.header_routes.iter().filter(|route| !before.header_routes.contains(route));
        for subset in routes.flat_map(|route| &route.subset) {
            require_instance(&field_name(policy, "header_routes"), subset, instances)?;
        }
        let mirror = policy.mirror.as_ref().filter(|_| policy.mirror != before.mirror);
        if let Some(subset) = mirror.and_then(|mirror| mirror.subset.as_ref()) {
            let field = field_name(policy, "mirror");
            require_instance(&field, subset, instances)?;
            if instances.iter().all(|metadata| selects(subset, metadata)) {
                return Err(failed_precondition(format!(
                    "{field}: subset {} contains all instances, so none would serve real calls: use a smaller subset, \
                     {OVERRIDE}",
                    shown(&subset_name(subset))
                )));
            }
        }
    }
    Ok(())
}

/// Checks that a change gives real calls to the instances of a mirror only through a split or header route that has no other instances.
///
/// # Errors
/// `FAILED_PRECONDITION`, with the subset and the remedy.
pub(in crate::registry) fn check_former_mirrors(
    policies: &[Policy],
    previous: &[Policy],
    instances: &[&BTreeMap<String, String>],
) -> Result<(), Error> {
    let splits_all_calls = policies.iter().any(|policy| policy.method.is_empty() && !policy.split.is_empty());
    let routed = || policies.iter().flat_map(|policy| &policy.header_routes).flat_map(|route| &route.subset);
    let targets = policies.iter().flat_map(|policy| &policy.split).filter(|target| target.percent > 0);
    let mut mixed: Vec<&Subset> = targets.flat_map(|target| &target.subset).chain(routed()).collect();
    mixed.retain(|subset| instances.iter().any(|it| selects(subset, it) && mirror_of(previous, it).is_none()));

    for metadata in instances {
        let (Some(former), None) = (mirror_of(previous, metadata), mirror_of(policies, metadata)) else { continue };
        let gets_unrouted_calls = !splits_all_calls && !routed().any(|subset| selects(subset, metadata));
        if gets_unrouted_calls || mixed.iter().any(|subset| selects(subset, metadata)) {
            return Err(failed_precondition(format!(
                "mirror: the instances of subset {} would receive real calls: deregister them, name or exclude them in a split, \
                 {OVERRIDE}",
                shown(&subset_name(former))
            )));
        }
    }
    Ok(())
}

fn mirror_of<'a>(policies: &'a [Policy], metadata: &BTreeMap<String, String>) -> Option<&'a Subset> {
    policies
        .iter()
        .filter_map(|policy| policy.mirror.as_ref()?.subset.as_ref())
        .find(|subset| selects(subset, metadata))
}

fn require_instance(field: &str, subset: &Subset, instances: &[&BTreeMap<String, String>]) -> Result<(), Error> {
    if instances.iter().any(|metadata| selects(subset, metadata)) {
        return Ok(());
    }
    let entries = instances.iter().flat_map(|metadata| metadata.iter());
    let similar: BTreeSet<_> = entries.filter(|(name, _)| subset.metadata.contains_key(*name)).collect();
    let similar: Vec<String> =
        similar.iter().take(SUGGESTIONS_MAX).map(|(name, value)| shown(&format!("{name}={value}"))).collect();
    let hint = if similar.is_empty() { String::new() } else { format!(" (instances have {})", similar.join(", ")) };
    Err(failed_precondition(format!(
        "{field}: subset {} has no instances{hint}: correct it, register an instance with that metadata, {OVERRIDE}",
        shown(&subset_name(subset))
    )))
}
