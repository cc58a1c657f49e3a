//! Warnings about single services and transactions. They are not problems of the cluster, whose health gates rolling upgrades.

use serde_json::Value;
use weft_cli_base::output::{duration, plural};
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_console::measures::{LONG_TRANSACTION_MS, value};
use weft_proto::v1::{Handler, HandlerState};
use weft_sdk::kafka_transactions::KafkaTransaction;
use weft_sdk::{Balance, Service};

/// Reports the CA certificates that a node cannot update in Kubernetes. Pods may then fail to be created, or miss a rotation.
pub(super) fn kubernetes_cas(page: &str) -> Option<Finding> {
    let faults = value(page, "weft_kubernetes_ca_faults").filter(|faults| *faults > 0.0)?;
    Some(Finding {
        about: "kubernetes",
        verdict: Verdict::Warn,
        message: format!("the CA cannot be updated in {}", plural(faults, "object")),
        remedy: "search this node's log for \"cannot update the CA\"".to_owned(),
    })
}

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

/// Reads a node's findings about NetworkPolicies: failed watches, blocked ports of Weft, and rejected calls.
pub(super) fn network_policies(page: &str) -> Vec<Finding> {
    let finding = |entry: &Value| Finding {
        about: "network policies",
        verdict: match entry["verdict"].as_str() {
            Some("ok") => Verdict::Ok,
            Some("bad") => Verdict::Bad,
            _ => Verdict::Warn,
        },
        message: entry["message"].as_str().unwrap_or_default().to_owned(),
        remedy: entry["remedy"].as_str().unwrap_or_default().to_owned(),
    };
    serde_json::from_str::<Vec<Value>>(page).unwrap_or_default().iter().map(finding).collect()
}

/// Reports the services whose queued calls are blocked.
pub(super) fn blocked_queues(queues: &[String]) -> Option<Finding> {
    (!queues.is_empty()).then(|| Finding {
        about: "queued calls",
        verdict: Verdict::Warn,
        message: queues.join("; "),
        remedy: "check the instances and limits with `weft service describe`; calls expire after --queue-ttl"
            .to_owned(),
    })
}

/// Reports the handlers whose events wait, such as a webhook that is gone.
pub(super) fn waiting_handlers(handlers: &[Handler]) -> Option<Finding> {
    let mut waiting = handlers.iter().filter(|it| it.state() == HandlerState::Waiting && !it.problem.is_empty());
    let Handler { topic, group, problem, .. } = waiting.next()?;
    let others = match waiting.count() {
        0 => String::new(),
        count => format!(" and of {}", plural(count, "other handler")),
    };
    Some(Finding {
        about: "handlers",
        verdict: Verdict::Warn,
        message: format!("the events of group {group} of topic {topic}{others} wait: {problem}"),
        remedy: "weft handler list".to_owned(),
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

/// Reports the age of the oldest of the open transactions, which are in that order.
pub(super) fn open_transactions(open: &[KafkaTransaction]) -> Option<Finding> {
    let KafkaTransaction { transactional_id, namespace, age_ms, timeout_ms, .. } = open.first()?;
    let message =
        format!("{} open; the oldest, {transactional_id:?}, for {}", open.len(), duration(age_ms / 1_000 * 1_000));
    if *age_ms < LONG_TRANSACTION_MS {
        return Some(Finding { about: "transactions", verdict: Verdict::Ok, message, remedy: String::new() });
    }
    // The ID is a client's text, and the remedy may be pasted into a shell.
    let is_plain =
        |id: &str| !id.starts_with('-') && id.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
    let id = if is_plain(transactional_id) { transactional_id.as_str() } else { "ID" };
    Some(Finding {
        about: "transactions",
        verdict: Verdict::Warn,
        message: format!(
            "{message}: its partitions' readers wait for it, for up to {}",
            duration((*timeout_ms).into())
        ),
        remedy: format!("if its producer is gone: weft transaction abort {id} --namespace {namespace}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_transaction_is_a_warning() {
        let finding = |id: &str, age_ms| {
            let open = KafkaTransaction { transactional_id: id.into(), age_ms, ..KafkaTransaction::default() };
            open_transactions(&[open]).expect("a finding")
        };
        assert_eq!((open_transactions(&[]), finding("a", 100).verdict), (None, Verdict::Ok));
        let long = finding("sink-1", LONG_TRANSACTION_MS);
        assert!(long.verdict == Verdict::Warn && long.remedy.contains("abort sink-1 "), "{long:?}");
        assert!(finding("a; reboot", LONG_TRANSACTION_MS).remedy.contains("abort ID "));
    }

    #[test]
    fn only_handlers_that_wait_for_a_reason_are_reported() {
        let handler = |state: HandlerState, problem: &str| Handler {
            topic: "mails".into(),
            group: "send".into(),
            state: state.into(),
            problem: problem.into(),
            ..Handler::default()
        };
        let handlers = [
            handler(HandlerState::Waiting, ""),
            handler(HandlerState::Failing, "500"),
            handler(HandlerState::Waiting, "410"),
        ];
        assert_eq!(waiting_handlers(&handlers[..2]), None);
        assert_eq!(
            waiting_handlers(&handlers).expect("a finding").message,
            "the events of group send of topic mails wait: 410"
        );
    }

    #[test]
    fn kubernetes_faults_are_reported() {
        assert_eq!(kubernetes("weft_kubernetes_errors_total 3\nweft_kubernetes_faults 0\n"), None);
        assert_eq!(
            kubernetes("weft_kubernetes_faults 2\n").expect("a finding").message,
            "service discovery has 2 faults"
        );
        assert_eq!(kubernetes_cas("weft_kubernetes_ca_faults 0\n"), None);
        assert!(kubernetes_cas("weft_kubernetes_ca_faults 1\n").expect("a finding").message.ends_with("1 object"));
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
