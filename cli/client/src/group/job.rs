//! `weft group job`.

use std::time::Duration;

use serde_json::json;
use weft_cli_base::args::GroupJob;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_sdk::{Client, Job, JobState, Receipt};

pub(super) async fn run(args: GroupJob, client: &Client, output: &mut Output) -> Result<(), Failure> {
    let GroupJob { topic, group, event, ticket, id, source, wait, cancel } = args;
    let handle = match id {
        Some(id) => client.groups().job_with_id(&topic, &group, &source, &id),
        None => {
            let (partition, _) = event.or(ticket).unwrap_or_default();
            let offset = event.map(|(_, offset)| offset);
            let ticket = ticket.map(|(_, ticket)| ticket);
            client.groups().job(&topic, &group, &Receipt { partition, offset, ticket, ..Receipt::default() })
        }
    };
    let (job, expected) = match cancel {
        true => (handle.cancel().await?, Some(JobState::Cancelled)),
        false => (handle.wait(Duration::from_millis(wait.unwrap_or(0).into())).await?, wait.and(Some(JobState::Done))),
    };

    print(&job, output)?;
    match expected {
        Some(expected) if job.state() != expected => {
            output.flush()?;
            Err(Failure::failed(format!("the job is {}, not {}", name(job.state()), name(expected))))
        }
        _ => Ok(()),
    }
}

fn name(state: JobState) -> String {
    state.as_str_name().trim_start_matches("JOB_STATE_").to_lowercase()
}

fn print(job: &Job, output: &mut Output) -> Result<(), Failure> {
    let state = name(job.state());
    let mut lines = vec![match job.offset {
        Some(offset) => format!("{}/{offset} is {state}", job.partition),
        None => format!("ticket {}/{} is {state}", job.partition, job.ticket()),
    }];
    match job.state() {
        JobState::Running => lines.push(format!("attempt: {}", job.attempts)),
        JobState::Retrying | JobState::Parked if job.attempts > 0 => {
            lines.push(format!("failed: {}", plural(job.attempts, "time")))
        }
        _ => {}
    }
    lines.extend((job.next_attempt_ms > 0).then(|| format!("next attempt: {}", format_time(job.next_attempt_ms))));
    lines.extend((!job.last_error.is_empty()).then(|| format!("last error: {}", job.last_error.escape_debug())));
    lines.extend((!job.result_error.is_empty()).then(|| format!("no result: {}", job.result_error)));
    let result = job.result.as_deref().map(String::from_utf8_lossy);
    lines.extend(result.as_ref().map(|result| format!("result: {result}")));

    let object = json!({
        "state": state, "partition": job.partition, "offset": job.offset, "ticket": job.ticket, "attempts": job.attempts,
        "next_attempt_ms": job.next_attempt_ms, "last_error": job.last_error, "result": result, "result_error": job.result_error,
    });
    output.print_result_lines(&object, &lines)
}
