//! A service's policies, and the owners of its keys.

use maud::{Html, html};
use weft_cluster_routing::ownership::{self, OwnerSummary};
use weft_cluster_routing::route::describe_policy;
use weft_proto::v1::{Balance, DescribeSlotsResponse, Service};

use crate::pages::{facts, plain};
use crate::query::Query;
use crate::show::{self, State};
use crate::table::Table;

/// One setting, and the calls that it applies to.
struct PolicyRow<'a> {
    /// Empty for the whole service.
    method: &'a str,
    setting: &'static str,
    value: String,
}

pub(super) fn policies(query: &Query, service: &Service, now_ms: i64) -> Html {
    let timeout = (service.timeout_ms > 0).then(|| show::seconds(f64::from(service.timeout_ms) / 1e3));
    let general = [
        ("load balancing", balance(service.balance()).to_owned()),
        ("idempotent methods", service.idempotent_methods.join(", ")),
        ("timeout", timeout.unwrap_or_default()),
        ("call keys", service.call_keys.join(", ")),
    ];
    let general = general.into_iter().filter(|(_, value)| !value.is_empty());
    let mut rows: Vec<_> = general.map(|(setting, value)| PolicyRow { method: "", setting, value }).collect();
    for policy in &service.policies {
        let settings = describe_policy(policy, now_ms).into_iter();
        rows.extend(settings.map(|(setting, value)| PolicyRow { method: &policy.method, setting, value }));
    }
    Table::new("Policies")
        .plain("applies to", |row: &PolicyRow<'_>| plain(if row.method.is_empty() { "all calls" } else { row.method }))
        .plain("setting", |row| plain(row.setting))
        .plain("value", |row| plain(&row.value))
        .render_all(query, rows)
}

fn balance(balance: Balance) -> &'static str {
    match balance {
        Balance::Unspecified | Balance::LeastRequest => "least request",
        Balance::RoundRobin => "round robin",
        Balance::Random => "random",
        Balance::Weighted => "weighted",
        Balance::Keyed => "keyed",
        Balance::Owned => "owned",
    }
}

pub(super) fn ownership(query: &Query, slots: &DescribeSlotsResponse) -> Html {
    let summary = ownership::summarize(slots);
    let count = |count: u32, state: State| match count {
        0 => plain("0"),
        _ => show::state(state, &show::count(count.into())),
    };
    let total = f64::from(slots.slots_total.max(1));
    let address = |owner: &OwnerSummary| match owner.address.as_str() {
        "" => format!("deregistered instance {}", owner.instance),
        address => address.to_owned(),
    };
    let owners = Table::new("Key owners")
        .text("owner", address, move |owner| plain(address(owner)))
        .count("slots", |owner| Some(owner.slots.into()))
        .number("share of keys", move |owner| Some(f64::from(owner.slots) / total), show::percent)
        .number("latest epoch", |owner| Some(owner.epoch_max as f64), crate::pages::offset);
    html! {
        (facts(&[
            ("Slots", plain(show::count(slots.slots_total.into()))),
            ("Moving", count(summary.moving, State::Warning)),
            ("Without an owner", count(summary.unassigned, State::Bad)),
            ("Calls of one key", plain(if slots.serial { "one at a time" } else { "concurrent" })),
        ]))
        @if !summary.owners.is_empty() { (owners.render(query, summary.owners)) }
    }
}
