//! The list of current problems, across all namespaces.

use maud::{Html, html};
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_cluster_routing::call_stats;
use weft_common::text::escape;
use weft_proto::v1::{
    ClusterStatus, FailingEvent, KafkaTransaction, ReachedLimit, Service, ServiceTraffic, TrafficReport,
};

use crate::Backend;
use crate::health::{self, GroupState};
use crate::history::{GroupSample, History};
use crate::measures::LONG_TRANSACTION_MS;
use crate::query::Query;
use crate::show::{self, State};

/// Number of problems that are listed, worst first.
const LISTED_MAX: usize = 20;

/// Something that needs an operator's attention.
pub(super) struct Problem {
    state: State,
    /// The kind of object that has the problem.
    kind: &'static str,
    /// The object's name and the link to its page. Both are empty for the cluster.
    name: String,
    link: String,
    text: String,
}

impl Problem {
    fn new(state: State, kind: &'static str, namespace: &str, segments: &[&str], text: String) -> Problem {
        let link = Query::in_namespace(namespace).link(segments);
        Problem { state, kind, name: qualified(&segments[1..].join("/"), namespace), link, text }
    }
}

fn qualified(name: &str, namespace: &str) -> String {
    if namespace == namespace_or_default("") { name.to_owned() } else { format!("{name} in {namespace}") }
}

pub(super) fn of_cluster(status: &ClusterStatus) -> Vec<Problem> {
    let problem = |text: &String| Problem {
        state: State::Bad,
        kind: "Cluster",
        name: String::new(),
        link: String::new(),
        text: show::sentence(text),
    };
    let limit = |ReachedLimit { limit, detail, nodes }: &ReachedLimit| Problem {
        state: State::Warning,
        ..problem(&format!("the limit {limit} was reached on {}: {detail}", nodes.join(", ")))
    };
    let warnings = status.warnings.iter().map(|text| Problem { state: State::Warning, ..problem(text) });
    status.problems.iter().map(problem).chain(warnings).chain(status.limits_reached.iter().map(limit)).collect()
}

pub(super) fn of_services(services: &[Service], report: &TrafficReport) -> Vec<Problem> {
    let problem = |service: &Service| {
        let traffic = super::services::traffic_of(report, service);
        let state = health::of_service(service, traffic).state;
        let segments = ["services", service.name.as_str()];
        let text = service_problems(service, traffic).join(" ");
        (state <= State::Warning).then(|| Problem::new(state, "Service", &service.namespace, &segments, text))
    };
    let mut services: Vec<_> = services.iter().collect();
    services.sort_by_cached_key(|service| {
        call_stats::worst_first(super::services::traffic_of(report, service).and_then(|it| it.stats))
    });
    services.into_iter().filter_map(problem).collect()
}

/// Describes a service's problems, one sentence each.
pub(super) fn service_problems(service: &Service, traffic: Option<&ServiceTraffic>) -> Vec<String> {
    let unhealthy = service.instances.saturating_sub(service.instances_healthy);
    let instances = show::counted(service.instances.into(), "instance");
    let checks = (unhealthy > 0).then(|| format!("Unhealthy: {unhealthy} of {instances}."));
    let none = (service.instances == 0 && traffic.is_some_and(|it| it.failing))
        .then(|| "It is being called, but has no instances.".to_owned());
    let calls = traffic.and_then(call_stats::service_state).map(|text| show::sentence(&text));
    let limits = traffic.filter(|it| it.open_circuits.is_empty() && health::is_throttled(it)).and_then(|it| {
        let stats = it.stats.as_ref()?;
        Some(format!("Limits rejected {} of the calls.", show::percent(stats.rejections as f64 / stats.calls as f64)))
    });
    [none, calls, checks, limits].into_iter().flatten().collect()
}

/// Returns the problems of the groups in the latest sample that the viewer may see.
pub(super) fn of_groups(history: &History, backend: &dyn Backend) -> Vec<Problem> {
    let mut problems = Vec::new();
    for group in history.groups.iter().filter(|group| backend.may_see_namespace(&group.namespace)) {
        let segments = ["groups", group.topic.as_str(), group.name.as_str()];
        let mut add = |state, text| problems.push(Problem::new(state, "Group", &group.namespace, &segments, text));
        if let Some(progress) = group.progress.filter(|progress| progress.lag > 0 || progress.failing.is_some()) {
            let state = history.state_of(group);
            if let Some(text) = group_problem(state, progress.lag, group.has_handler) {
                add(state.health().state, text);
            }
        }
        if let Some(text) = dead_letter_problem(history, group) {
            add(State::Warning, text);
        }
    }
    problems
}

/// Returns the problems of the Kafka groups in the latest sample that the viewer may see.
pub(super) fn of_kafka_groups(history: &History, backend: &dyn Backend) -> Vec<Problem> {
    let problems = history.kafka_groups.iter().filter_map(|group| {
        let lag = group.progress.filter(|progress| progress.lag > 0)?.lag;
        let state = history.state_of_kafka(group);
        let text = kafka_group_problem(state, lag)?;
        backend.may_see_kafka_group(&group.namespace, &group.topics).then(|| Problem {
            state: state.health().state,
            kind: "Kafka group",
            name: qualified(&escape(&group.name, &[]), &group.namespace),
            link: super::kafka_groups::url(&Query::in_namespace(&group.namespace), &group.name),
            text,
        })
    });
    problems.collect()
}

/// Returns a problem for each Kafka transaction that has been open for long.
pub(super) fn of_transactions(open: &[KafkaTransaction]) -> Vec<Problem> {
    let problem = |transaction: &KafkaTransaction| {
        let query = Query::in_namespace(&transaction.namespace);
        Problem {
            state: State::Warning,
            kind: "Kafka transaction",
            name: qualified(&escape(&transaction.transactional_id, &[]), &transaction.namespace),
            link: transaction
                .partitions
                .first()
                .map_or_else(|| query.link(&["groups"]), |it| query.link(&["topics", &it.topic])),
            text: format!(
                "Open for {}. The readers of its partitions wait until it ends, or until you abort it with `weft transaction abort`.",
                show::seconds(transaction.age_ms as f64 / 1e3)
            ),
        }
    };
    open.iter().filter(|transaction| transaction.age_ms >= LONG_TRANSACTION_MS).map(problem).collect()
}

/// Describes the growth of a group's dead letters, if there is any.
pub(super) fn dead_letter_problem(history: &History, group: &GroupSample) -> Option<String> {
    let growth = show::counted(history.dead_letters.of(group)?, "event");
    Some(format!("Its dead-letter topic has grown by {growth} in the last 5 minutes."))
}

/// Describes a Kafka group's problem, if it has one.
pub(super) fn kafka_group_problem(state: GroupState, lag: u64) -> Option<String> {
    if state != GroupState::Stalled {
        return group_problem(state, lag, false);
    }
    Some(format!("Its offsets have not advanced in the last minute, with a lag of {}.", show::counted(lag, "event")))
}

/// Describes a group's problem, if it has one.
pub(super) fn group_problem(state: GroupState, lag: u64, has_handler: bool) -> Option<String> {
    let lag = show::counted(lag, "event");
    let absent = if has_handler { "Its handler is not receiving events" } else { "No consumers are connected" };
    Some(match state {
        GroupState::Running | GroupState::Idle => return None,
        GroupState::Unknown => "Some partition owners did not respond, so its lag is unknown.".to_owned(),
        GroupState::Paused => format!("Paused with a lag of {lag}."),
        GroupState::Unattended { is_growing: false } => format!("{absent}, and the lag is {lag}."),
        GroupState::Unattended { is_growing: true } => format!("{absent}, and the lag has grown to {lag}."),
        GroupState::Failing(FailingEvent { partition, offset, failures }) => {
            format!("Event {partition}/{offset} has failed {failures} times, and the lag is {lag}.")
        }
        GroupState::Stalled => format!("Nothing was acked in the last minute, with a lag of {lag}."),
        GroupState::FallingBehind => format!("Events arrive faster than they are handled. The lag has grown to {lag}."),
    })
}

pub(super) fn list(mut problems: Vec<Problem>) -> Html {
    problems.sort_by_key(|problem| problem.state);
    let unlisted = problems.split_off(problems.len().min(LISTED_MAX)).len();
    html! {
        @if problems.is_empty() { p { (show::state(State::Good, "healthy")) " No problems found." } } @else {
            ul.problems aria-label="Problems" { @for problem in &problems {
                li {
                    (show::state(problem.state, if problem.state == State::Bad { "error" } else { "warning" }))
                    span { (problem.kind) " " (super::linked(&problem.link, &problem.name)) }
                    span { (problem.text) }
                }
            } }
        }
        @if unlisted > 0 { p { (show::counted(unlisted as u64, "more problem")) " not shown. See Services and Groups." } }
    }
}
