//! `weft flow`.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::{EventsWay, FlowPrediction, GroupFlow};

/// The topics that are queried at a time.
const REQUESTS_MAX: usize = 32;

pub async fn run(
    topic: Option<&str>,
    group: Option<&str>,
    within: Option<Duration>,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let client = target.connect().await?;
    let topics = match topic {
        Some(topic) => vec![topic.to_owned()],
        None => client.topics().list().await?.into_iter().map(|topic| topic.name).collect(),
    };
    let groups = client.groups();
    let requests = futures::stream::iter(&topics).map(|topic| groups.flow(topic, group, within));
    let responses: Vec<_> = requests.buffered(REQUESTS_MAX).try_collect().await?;
    let mut flows = Vec::new();
    for (topic, groups) in topics.iter().zip(responses) {
        flows.extend(groups.into_iter().map(|flow| (topic.clone(), flow)));
    }
    if output.json {
        return output.line(Value::from_iter(flows.iter().map(|(topic, flow)| flow_json(topic, flow))));
    }
    match &flows[..] {
        [(topic, flow)] if group.is_some() => describe(topic, flow, within, output),
        flows => list(flows, within.is_some(), output),
    }
}

fn flow_json(topic: &str, flow: &GroupFlow) -> Value {
    let predicted = flow.predicted.map(|predicted| {
        json!({
            "waiting_probability": predicted.waiting_probability, "waiting": predicted.waiting,
            "wait_ms": predicted.wait_ms, "response_ms": predicted.response_ms,
            "response_p99_ms": predicted.response_p99_ms,
        })
    });
    let way = flow.way.map(|way| {
        json!({
            "transport_ms": way.transport_ms, "consumed": way.consumed, "parked": way.parked, "expired": way.expired,
            "deliveries": way.deliveries, "time_ms": way.time_ms,
        })
    });
    json!({
        "topic": topic, "group": flow.group, "over_ms": flow.over_ms, "arrivals_per_s": flow.arrivals_per_s,
        "consumed_per_s": flow.consumed_per_s, "consumers": flow.consumers, "service_ms": flow.service_ms,
        "utilisation": flow.utilisation, "in_flight": flow.in_flight, "waiting": flow.waiting, "wait_ms": flow.wait_ms,
        "response_ms": flow.response_ms, "predicted": predicted, "consumers_needed": flow.consumers_needed, "way": way,
    })
}

fn list(flows: &[(String, GroupFlow)], has_target: bool, output: &mut Output) -> Result<(), Failure> {
    let row = |(topic, flow): &(String, GroupFlow)| {
        let needed = has_target.then(|| needed(flow));
        let texts = [
            topic.clone(),
            flow.group.clone(),
            format!("{:.1}/s", flow.arrivals_per_s),
            format!("{:.1}/s", flow.consumed_per_s),
            flow.consumers.to_string(),
            percent(flow.utilisation),
            flow.waiting.to_string(),
            time(flow.service_ms),
            time(flow.response_ms),
        ];
        texts.into_iter().chain(needed).collect()
    };
    let columns =
        ["topic", "group", "arrivals", "consumed", "consumers", "busy", "waiting", "service", "response", "needed"];
    output.table(&columns[..columns.len() - usize::from(!has_target)], flows.iter().map(row).collect())
}

fn describe(topic: &str, flow: &GroupFlow, within: Option<Duration>, output: &mut Output) -> Result<(), Failure> {
    let over = time(f64::from(flow.over_ms));
    output.line(format_args!("group {} of topic {topic}, measured over {over}\n", flow.group))?;
    let plain = |name: &str, text: String| vec![name.to_owned(), text];
    let beside = |name: &str, text: String, measured: f64, predicted: Option<f64>, shown: fn(f64) -> String| {
        let off = predicted.map_or_else(String::new, |predicted| off(measured, predicted));
        vec![name.to_owned(), text, predicted.map_or_else(String::new, shown), off]
    };
    let of = |value: fn(&FlowPrediction) -> f64| flow.predicted.as_ref().map(value);
    let waiting = flow.waiting as f64;
    let rows = vec![
        plain("arrival rate", format!("{:.1}/s", flow.arrivals_per_s)),
        plain("consumption rate", format!("{:.1}/s", flow.consumed_per_s)),
        plain("consumers", flow.consumers.to_string()),
        plain("service time", time(flow.service_ms)),
        plain("utilisation", percent(flow.utilisation)),
        plain("in flight", flow.in_flight.to_string()),
        beside("waiting", flow.waiting.to_string(), waiting, of(|it| it.waiting), |events| format!("{events:.1}")),
        beside("waiting time", time(flow.wait_ms), flow.wait_ms, of(|it| it.wait_ms), time),
        beside("response time", time(flow.response_ms), flow.response_ms, of(|it| it.response_ms), time),
        vec!["response p99".into(), String::new(), of(|it| it.response_p99_ms).map_or_else(String::new, time)],
    ];
    output.table(&["", "measured", "predicted", "difference"], rows)?;
    if flow.utilisation >= 1.0 {
        output.line("\nevents arrive faster than the consumers can process them, so the lag is growing")?;
    }
    if let Some(EventsWay { consumed, parked, expired, deliveries, time_ms, .. }) = &flow.way {
        let ends =
            format!("{} consumed, {} parked, {} expired", percent(*consumed), percent(*parked), percent(*expired));
        output.line(format_args!(
            "\noutcomes: {ends}; on average {deliveries:.2} deliveries and {} per event",
            time(*time_ms)
        ))?;
    }
    match within {
        Some(within) => {
            let within = humantime::format_duration(within);
            output.line(format_args!("\nconsumers needed to process 99 % of events within {within}: {}", needed(flow)))
        }
        None => Ok(()),
    }
}

fn needed(flow: &GroupFlow) -> String {
    match flow.consumers_needed {
        Some(consumers) => consumers.to_string(),
        None if flow.service_ms == 0.0 => "unknown (no events consumed)".to_owned(),
        None => "not achievable (service time is too long)".to_owned(),
    }
}

/// Formats the relative deviation of a prediction from the measured value.
fn off(measured: f64, predicted: f64) -> String {
    if measured == 0.0 { String::new() } else { format!("{:+.0} %", (predicted / measured - 1.0) * 100.0) }
}

fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

fn time(ms: f64) -> String {
    if ms < 1_000.0 { format!("{ms:.1} ms") } else { format!("{:.1} s", ms / 1_000.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_values_are_not_estimated() {
        assert_eq!((off(0.0, 5.0), off(10.0, 5.0)), (String::new(), "-50 %".to_owned()));
        assert_eq!(needed(&GroupFlow::default()), "unknown (no events consumed)");
        let slow = GroupFlow { service_ms: 9.0, ..GroupFlow::default() };
        assert_eq!(needed(&slow), "not achievable (service time is too long)");
        assert_eq!([time(12.34), time(61_000.0), percent(0.987)], ["12.3 ms", "61.0 s", "98.7 %"]);
    }
}
