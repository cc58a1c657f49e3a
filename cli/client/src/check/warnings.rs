//! Warnings about single services. They are not problems of the cluster, whose health gates rolling upgrades.

use weft_cli_base::output::plural;
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_console::measures::value;
use weft_sdk::{Balance, Service};

/// Reports the faults of Kubernetes service discovery in a node's metrics. Only the registry leader has any.
pub(super) fn kubernetes(page: &str) -> Option<Finding> {
    let faults = value(page, "weft_kubernetes_faults").filter(|faults| *faults > 0.0)?;
    Some(Finding {
        about: "kubernetes",
        verdict: Verdict::Warn,
        message: format!("service discovery has {}", plural(faults, "fault")),
        remedy: "search this node's log for \"Kubernetes\"".to_owned(),
    })
}

/// Reports the owned services that have no instance to assign their slots to.
pub(super) fn unassigned_slots(services: &[Service]) -> Option<Finding> {
    let lacks_owners = |service: &&Service| service.balance() == Balance::Owned && service.instances_healthy == 0;
    let mut affected = services.iter().filter(lacks_owners);
    let Service { name, namespace, .. } = affected.next()?;
    let others = match affected.count() {
        0 => String::new(),
        count => format!(" and {}", plural(count, "other service")),
    };
    Some(Finding {
        about: "slots",
        verdict: Verdict::Warn,
        message: format!("no healthy instance can own the slots of {name}{others}"),
        remedy: format!("weft service describe {name} --namespace {namespace}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_faults_are_reported() {
        assert_eq!(kubernetes("weft_kubernetes_errors_total 3\nweft_kubernetes_faults 0\n"), None);
        assert_eq!(
            kubernetes("weft_kubernetes_faults 2\n").expect("a finding").message,
            "service discovery has 2 faults"
        );
    }

    #[test]
    fn only_owned_services_without_a_healthy_instance_are_reported() {
        let service = |name: &str, balance: Balance, instances_healthy| Service {
            name: name.to_owned(),
            balance: balance.into(),
            instances_healthy,
            ..Service::default()
        };
        let services = [
            service("a", Balance::Keyed, 0),
            service("b", Balance::Owned, 1),
            service("c", Balance::Owned, 0),
            service("d", Balance::Owned, 0),
        ];
        assert_eq!(unassigned_slots(&services[..2]), None);
        let finding = unassigned_slots(&services).expect("a finding");
        assert_eq!(finding.message, "no healthy instance can own the slots of c and 1 other service");
    }
}
