//! `weft schedule`.

use bytes::Bytes;
use serde_json::{Value, json};
use weft_cli_base::args::{CreateSchedule, Schedule as Command};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, duration, format_time, plural};
use weft_cli_base::server::Target;
use weft_proto::v1::{CatchUp, Cron, schedule};
use weft_sdk::{Event, Schedule, ScheduleDescription};

use super::publish::headers;

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let schedules = client.schedules();
    match command {
        Command::Create(create) => {
            let created = schedules.create(build_schedule(*create)?).await?;
            if let Some(warning) = past_time_warning(&created) {
                eprintln!("weft: {warning}");
            }
            let text =
                format!("schedule {} publishes to {} {}", created.name, created.topic, describe_timing(&created));
            output.print_result(&schedule_json(&created), text)
        }
        Command::List => list(&schedules.list().await?, output),
        Command::Describe { name } => describe(&schedules.describe(&name).await?, output),
        Command::Pause { name } => {
            let schedule = schedules.pause(&name, true).await?;
            output.print_result(&schedule_json(&schedule), format_args!("paused schedule {name}"))
        }
        Command::Resume { name } => {
            let schedule = schedules.pause(&name, false).await?;
            output.print_result(&schedule_json(&schedule), format_args!("resumed schedule {name}"))
        }
        Command::Delete { name } => {
            schedules.delete(&name).await?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted schedule {name}"))
        }
        Command::Fire { name } => {
            let receipt = schedules.fire(&name).await?;
            let partition = receipt.partition;
            let offset = receipt.offset();
            let fields = json!({"partition": partition, "offset": offset, "epoch": receipt.epoch});
            output.print_result(&fields, format_args!("published to partition {partition} at offset {offset}"))
        }
    }
}

fn build_schedule(create: CreateSchedule) -> Result<Schedule, Failure> {
    let when = match (create.cron, create.every, create.at) {
        (Some(expression), ..) => {
            schedule::When::Cron(Cron { expression, time_zone: create.time_zone.unwrap_or_default() })
        }
        (None, Some(every), _) => schedule::When::EveryMs(u64::try_from(every.as_millis()).unwrap_or(u64::MAX)),
        (None, None, Some(at)) => schedule::When::AtMs(at),
        (None, None, None) => return Err(Failure::invalid("one of --cron, --every or --at is required")),
    };
    let (catch_up, catch_up_max) = match create.catch_up.as_str() {
        "none" => (CatchUp::None, 0),
        "last" => (CatchUp::Last, 0),
        count => {
            (CatchUp::All, count.parse().map_err(|_| Failure::invalid("--catch-up: expected none, last or a number"))?)
        }
    };
    let event = Event {
        key: create.key.unwrap_or_default().into(),
        data: Bytes::from(create.data),
        r#type: create.event_type.unwrap_or_default(),
        headers: headers(&create.headers)?.into_iter().collect(),
        ..Event::default()
    };
    Ok(Schedule {
        name: create.name,
        topic: create.topic,
        when: Some(when),
        event: Some(event),
        catch_up: catch_up.into(),
        catch_up_max,
        ..Schedule::default()
    })
}

/// Returns a warning if a one-time schedule was created with a time in the past.
fn past_time_warning(schedule: &Schedule) -> Option<String> {
    match schedule.when {
        Some(schedule::When::AtMs(at)) if at < schedule.created_ms => Some(format!(
            "{} is in the past, so the schedule fires immediately unless --catch-up is none",
            format_time(at)
        )),
        _ => None,
    }
}

/// Describes when a schedule fires, such as "every 30s".
fn describe_timing(schedule: &Schedule) -> String {
    match &schedule.when {
        Some(schedule::When::Cron(Cron { expression, time_zone })) => {
            let zone = if time_zone.is_empty() { "UTC" } else { time_zone };
            format!("at {expression} ({zone})")
        }
        Some(schedule::When::EveryMs(ms)) => {
            format!("every {}", duration(*ms))
        }
        Some(schedule::When::AtMs(ms)) => format!("once, at {}", format_time(*ms)),
        None => "never".to_owned(),
    }
}

fn schedule_json(schedule: &Schedule) -> Value {
    let mut object = json!({
        "name": schedule.name, "topic": schedule.topic, "paused": schedule.paused, "created_ms": schedule.created_ms,
        "catch_up": match schedule.catch_up() {
            CatchUp::None => "none",
            CatchUp::All => "all",
            CatchUp::Unspecified | CatchUp::Last => "last",
        },
    });
    match &schedule.when {
        Some(schedule::When::Cron(cron)) => {
            object["cron"] = json!(cron.expression);
            object["time_zone"] = json!(cron.time_zone);
        }
        Some(schedule::When::EveryMs(ms)) => object["every_ms"] = json!(ms),
        Some(schedule::When::AtMs(ms)) => object["at_ms"] = json!(ms),
        None => {}
    }
    object
}

fn state(schedule: &Schedule) -> &'static str {
    if schedule.paused { "paused" } else { "active" }
}

fn list(schedules: &[Schedule], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(schedules.iter().map(schedule_json)));
    }
    let row = |schedule: &Schedule| {
        vec![schedule.name.clone(), schedule.topic.clone(), describe_timing(schedule), state(schedule).to_owned()]
    };
    output.table(&["schedule", "topic", "fires", "state"], schedules.iter().map(row).collect())
}

fn describe(description: &ScheduleDescription, output: &mut Output) -> Result<(), Failure> {
    let ScheduleDescription { schedule, partition, next_ms, ticks, last_ms } = description;
    let schedule = schedule.clone().unwrap_or_default();
    if output.json {
        let mut fields = schedule_json(&schedule);
        fields["partition"] = json!(partition);
        fields["next_ms"] = json!(next_ms);
        fields["ticks"] = json!(ticks);
        fields["last_ms"] = json!(last_ms);
        return output.line(fields);
    }
    output.line(format_args!(
        "{} publishes to {} {}, {}",
        schedule.name,
        schedule.topic,
        describe_timing(&schedule),
        state(&schedule)
    ))?;
    let next =
        next_ms.map_or_else(|| "no further runs".to_owned(), |next| format!("next run at {}", format_time(next)));
    let next = if schedule.paused { "no runs until resumed".to_owned() } else { next };
    let so_far = match ticks {
        None => "the partition's owner is unreachable".to_owned(),
        Some(0) => "not fired yet".to_owned(),
        Some(ticks) => format!("fired {}, last for {}", plural(ticks, "time"), format_time(*last_ms)),
    };
    output.line(format_args!("partition {partition}; {so_far}; {next}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn scheduled_event_carries_headers() {
        let create = |header: &str| CreateSchedule {
            name: "clock".into(),
            topic: "questions".into(),
            cron: None,
            time_zone: None,
            every: Some(Duration::from_secs(30)),
            at: None,
            data: String::new(),
            key: None,
            event_type: None,
            headers: vec![header.to_owned()],
            catch_up: "last".into(),
        };
        let event = build_schedule(create("weft-reply-to=topic/default/answers"))
            .expect("a schedule")
            .event
            .expect("its event");
        assert_eq!(event.headers["weft-reply-to"], "topic/default/answers");
        assert!(build_schedule(create("weft-reply-to")).is_err_and(|failure| failure.message.contains("NAME=VALUE")));
    }

    #[test]
    fn warns_about_time_in_the_past() {
        let at = |ms| Schedule { when: Some(schedule::When::AtMs(ms)), created_ms: 5_000, ..Schedule::default() };
        assert!(
            past_time_warning(&at(1_000))
                .is_some_and(|warning| warning.starts_with("1970-01-01T00:00:01.000Z is in the past"))
        );
        assert_eq!(past_time_warning(&at(9_000)), None);
    }
}
