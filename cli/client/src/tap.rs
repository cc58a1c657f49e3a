//! `weft tap`: prints a summary of each call to a service as it ends.

use serde_json::{Value, json};
use weft_cli_base::args::Tap;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cli_base::server::Target;
use weft_cli_base::{template, terminal};
use weft_cluster_routing::call_stats::{format_latency, format_missing, result_name, tapped_code};
use weft_sdk::traffic::{CallSummary, TapServiceRequest};

pub async fn run(args: Tap, target: &Target, output: &mut Output) -> Result<(), Failure> {
    tokio::select! {
        ended = follow(args, target, output) => ended,
        _ = tokio::signal::ctrl_c() => Ok(()),
        () = Output::stdout_closed() => Ok(()),
    }
}

async fn follow(args: Tap, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let request = TapServiceRequest {
        namespace: String::new(),
        service: args.service.clone(),
        method: args.method.unwrap_or_default(),
        errors_only: args.errors,
    };
    let mut tap = target.connect().await?.traffic().tap(request).await?;
    eprintln!("weft: tapping {}; press Ctrl-C to stop", args.service);

    let mut remaining = args.count.unwrap_or(u64::MAX);
    let mut missing_nodes = Vec::new();
    while remaining > 0 {
        let batch = tap.next_batch().await?;
        for call in batch.calls.iter().take(usize::try_from(remaining).unwrap_or(usize::MAX)) {
            output.print_result(&call_json(call), call_line(call))?;
            remaining -= 1;
        }
        output.flush()?;
        if batch.dropped > 0 && remaining > 0 {
            eprintln!("weft: {} not shown; narrow the tap with --method or --errors", plural(batch.dropped, "call"));
        }
        if batch.missing_nodes != missing_nodes {
            missing_nodes = batch.missing_nodes;
            for note in format_missing(&missing_nodes) {
                eprintln!("weft: {note}");
            }
            if missing_nodes.is_empty() {
                eprintln!("weft: calls through all nodes are included again");
            }
        }
    }
    Ok(())
}

fn call_line(call: &CallSummary) -> String {
    let instance = if call.instance.is_empty() { "no instance" } else { &call.instance };
    let mut line = format!(
        "{}  {:<12} {:<8} {:>8}  {}  {} via {} to {instance}",
        template::time(call.at_ms),
        result_name(call.result()),
        tapped_code(call),
        format_latency(call.latency_us),
        call.method,
        call.caller,
        call.node,
    );
    if call.attempts > 1 {
        line.push_str(&format!(" (attempt {})", call.attempts));
    }
    if !call.trace.is_empty() {
        line.push_str(&format!("  trace {}", call.trace));
    }
    terminal::cell(&line)
}

fn call_json(call: &CallSummary) -> Value {
    json!({
        "at_ms": call.at_ms, "node": call.node, "caller": call.caller, "method": call.method, "instance": call.instance,
        "attempts": call.attempts, "result": result_name(call.result()), "code": call.code, "latency_us": call.latency_us,
        "trace": call.trace, "http_status": (call.http_status > 0).then_some(call.http_status),
    })
}

#[cfg(test)]
mod tests {
    use weft_sdk::traffic::CallResult;

    use super::*;

    #[test]
    fn call_line_escapes_control_characters() {
        let call = CallSummary {
            node: "n1".into(),
            caller: "alice".into(),
            method: "GET /a\n\x1b[2J".into(),
            instance: "10.0.0.1:80".into(),
            attempts: 2,
            result: CallResult::Failure.into(),
            code: "HTTP_5XX".into(),
            http_status: 503,
            latency_us: 1_500,
            ..CallSummary::default()
        };
        let line = call_line(&call);
        assert!(line.contains("failure      503        1.5 ms  GET /a"), "{line}");
        assert!(line.ends_with("alice via n1 to 10.0.0.1:80 (attempt 2)"), "{line}");
        assert!(!line.contains(char::is_control), "{line:?}");
    }
}
