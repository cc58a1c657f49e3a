//! One service: its state, history, routes, subsets, instances, settings, methods and callers.

use maud::{Html, html};
use weft_cluster_registry::registry::names;
use weft_cluster_routing::call_stats::worst_first;
use weft_proto::v1::{Instance, InstanceTraffic, NamedTraffic, ServiceDescription, SubsetTraffic, TrafficStats};

use super::{coverage, latency, queue, settings, this_node, traffic, traffic_of, with_call_columns};
use crate::history::SeriesKey;
use crate::pages::{Page, empty, facts, methods, plain, problem_note, problems, to, why};
use crate::query::Query;
use crate::table::Table;
use crate::{Action, Console, PageError, chart, health, show};

/// An instance with its recent calls.
struct InstanceRow<'a> {
    instance: Instance,
    traffic: Option<&'a InstanceTraffic>,
}

pub(in crate::pages) async fn page(console: &Console, query: &Query, name: &str) -> Result<Page, PageError> {
    let backend = console.backend();
    let ServiceDescription { service, instances, .. } = backend.service(query.namespace(), name).await?;
    let service = service.unwrap_or_default();
    let may = |action| backend.may(query.namespace(), action);
    let is_callable =
        names::is_grpc(name) && service.instances_healthy > 0 && may(Action::Call { service: &service.name });
    let subject = format!("service:{name}");
    let (report, methods, decisions, queue) = tokio::join!(
        traffic(console, query.namespace(), &service.name),
        async { if is_callable { Some(methods::list(console, query, &service).await) } else { None } },
        why::section(console, query, &subject),
        queue::section(console, query, &service),
    );
    let traffic = report.as_ref().ok().and_then(|report| traffic_of(report, &service));
    let stats = traffic.and_then(|traffic| traffic.stats.as_ref());
    let figure = |value: fn(&TrafficStats) -> Option<f64>, format: fn(f64) -> String| {
        plain(stats.and_then(value).map_or_else(|| show::UNKNOWN.into(), format))
    };
    let health = health::of_service(&service, traffic);
    let points = console.history().points(&SeriesKey::Service(service.namespace.clone(), service.name.clone()));
    let subsets = traffic.map_or(&[][..], |traffic| &traffic.subsets);
    let instance_traffic = traffic.map_or(&[][..], |traffic| &traffic.instances);
    let routes = traffic.map_or(&[][..], |traffic| &traffic.routes);
    let callers = traffic.map_or(&[][..], |traffic| &traffic.callers);
    let now = backend.now_ms();
    let body = html! {
        (facts(&[
            ("State", health.render()),
            ("Healthy instances", plain(format!("{} of {}", service.instances_healthy, service.instances))),
            ("Calls/s", figure(|stats| Some(stats.calls_per_second), |rate| show::rate(Some(rate)))),
            ("Success rate", figure(|stats| stats.success_rate, show::percent)),
            ("p50", figure(|stats| latency(stats.p50_us), show::seconds)),
            ("p99", figure(|stats| latency(stats.p99_us), show::seconds)),
        ]))
        (problem_note(health.state, &problems::service_problems(&service, traffic).join(" ")))
        (chart::row(&[
            ("Calls/s", chart::RATE, &points),
            ("Error rate", chart::ERROR_RATE, &points),
            ("Latency", chart::LATENCY, &points),
        ]))
        @if may(Action::Tap { service: &service.name }) { p { (to(query, &["services", name, "tap"], "Tap live calls")) } }
        @if !routes.is_empty() {
            h2 { "Routes" }
            (named_table("Routes", "route").render_all(query, ranked(routes)))
            @if name.starts_with(names::HTTP) {
                p.faint { "* stands for an ID or a name, and /** for unknown and rare paths. To list a path separately, give it a policy, such as a timeout." }
            }
        }
        @if !subsets.is_empty() {
            h2 { "Subsets" }
            (subsets_table(query, subsets))
        }
        h2 { "Instances" }
        @if instances.is_empty() {
            (empty("No instances. To register one:", &format!("weft service register {name} --address 10.0.0.7:50051")))
        } @else { (instances_table(query, now, instances, instance_traffic)) }
        (coverage(&report))
        @if let Some(slots) = backend.slots(&service.namespace, &service.name) {
            h2 { "Key ownership" }
            (settings::ownership(query, &slots))
        }
        @if let Some(queue) = queue { (queue) }
        h2 { "Policies" }
        (settings::policies(query, &service, now))
        (this_node::errors(&backend.metrics(), query.namespace(), &service.name))
        @if let Some(methods) = methods {
            h2 { "Methods" }
            (methods)
        }
        @if !callers.is_empty() {
            h2 { "Callers" }
            (callers_table(query, callers))
        }
        (decisions)
    };
    Ok(Page::new(name, body).with_breadcrumb("Services", query.link(&["services"])))
}

fn ranked(rows: &[NamedTraffic]) -> Vec<NamedTraffic> {
    let mut rows = rows.to_vec();
    rows.sort_by_key(|row| worst_first(row.stats));
    rows
}

fn callers_table(query: &Query, callers: &[NamedTraffic]) -> Html {
    named_table("Callers", "caller")
        .count("open", |it| Some(it.open.into()))
        .text("encryption", |it| health::of_encryption(it).sort_key(), |it| health::of_encryption(it).render())
        .render_all(query, ranked(callers))
}

fn named_table(caption: &'static str, column: &'static str) -> Table<'static, NamedTraffic> {
    let table = Table::new(caption).text(column, |it: &NamedTraffic| it.name.clone(), |it| plain(&it.name));
    with_call_columns(table, |it| it.stats.as_ref())
        .count("calls", |it| Some(it.stats?.calls))
        .count("failed", |it| Some(it.stats?.failures))
        .count("rejected", |it| Some(it.stats?.rejections))
}

fn subsets_table(query: &Query, subsets: &[SubsetTraffic]) -> Html {
    let total: f64 = subsets.iter().filter_map(|it| it.stats.as_ref()).map(|stats| stats.calls_per_second).sum();
    let share = move |it: &SubsetTraffic| (total > 0.0).then_some(it.stats.as_ref()?.calls_per_second / total);
    let table = Table::new("Subsets")
        .text("subset", |it: &SubsetTraffic| it.subset.clone(), |it| plain(&it.subset))
        .count("instances", |it| Some(it.instances.into()))
        .number("share", share, show::percent);
    let mut rows = subsets.to_vec();
    rows.sort_by_key(|row| worst_first(row.stats));
    with_call_columns(table, |it| it.stats.as_ref()).render_all(query, rows)
}

fn instances_table(query: &Query, now: i64, instances: Vec<Instance>, traffic: &[InstanceTraffic]) -> Html {
    let row = |instance: Instance| InstanceRow { traffic: traffic.iter().find(|it| it.id == instance.id), instance };
    let mut rows: Vec<_> = instances.into_iter().map(row).collect();
    rows.sort_by_key(|row| {
        (health::of_instance(&row.instance, row.traffic).state, worst_first(row.traffic.and_then(|it| it.stats)))
    });
    let metadata = |row: &InstanceRow<'_>| {
        row.instance.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    };
    let table = Table::new("Instances")
        .text("address", |row: &InstanceRow<'_>| row.instance.address.clone(), |row| plain(&row.instance.address))
        .text("state", |row| health::of_instance(&row.instance, row.traffic).sort_key(), instance_state);
    with_call_columns(table, |row| row.traffic?.stats.as_ref())
        .text("metadata", metadata, move |row| plain(metadata(row)))
        .text("home node", |row| row.instance.home.clone(), |row| plain(&row.instance.home))
        .text("zone", |row| row.instance.zone.clone(), |row| plain(&row.instance.zone))
        .count("weight", |row| Some(row.instance.weight.into()))
        .text(
            "registered",
            |row| format!("{:020}", row.instance.registered_ms),
            move |row| show::ago(row.instance.registered_ms, now),
        )
        .render(query, rows)
}

/// An instance's state, with the reason below it.
fn instance_state(row: &InstanceRow<'_>) -> Html {
    let ejection = row.traffic.filter(|traffic| row.instance.healthy && !traffic.ejected_by.is_empty());
    html! {
        (health::of_instance(&row.instance, row.traffic).render())
        @if let Some(ejection) = ejection {
            small { "by " (ejection.ejected_by.join(", ")) ": " (ejection.ejection_reason) }
        } @else if !row.instance.reason.is_empty() { small { (row.instance.reason) } }
    }
}
