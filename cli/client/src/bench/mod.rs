//! `weft bench`: puts load on a cluster, and prints its rate and latency.

mod call;
mod consume;
mod echo_instance;
mod publish;
mod session;
mod summary;
mod topic;

use weft_cli_base::args::Bench;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

use session::Session;

const EVENTS_IN_FLIGHT_DEFAULT: u32 = 4_096;
const CALLS_IN_FLIGHT_DEFAULT: u32 = 64;

pub async fn run(command: Bench, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let (flags, concurrency_default) = match &command {
        Bench::Publish(args) => (&args.load, EVENTS_IN_FLIGHT_DEFAULT),
        Bench::Consume(args) => (&args.publish.load, EVENTS_IN_FLIGHT_DEFAULT),
        Bench::Call(args) => (&args.load, CALLS_IN_FLIGHT_DEFAULT),
    };
    let mut session = Session::open(flags, concurrency_default, target, output).await?;
    match &command {
        Bench::Publish(args) => Box::pin(publish::run(args, &mut session)).await,
        Bench::Consume(args) => Box::pin(consume::run(args, &mut session)).await,
        Bench::Call(args) => Box::pin(call::run(args, &mut session)).await,
    }
}

/// Returns a name for a temporary topic or service, which no other run has.
fn unique_name() -> String {
    format!("weft-bench-{:012x}", rand::random::<u64>() >> 16)
}

/// Combines a benchmark's result with that of removing what it created. `command` removes that by hand.
fn with_removal(result: Result<(), Failure>, removal: Result<(), Failure>, command: &str) -> Result<(), Failure> {
    let Err(failure) = removal else { return result };
    let remark = format!("cannot clean up, so run `{command}`");
    match result {
        Ok(()) => Err(failure.context(&remark)),
        Err(first) => Err(first.and(&remark)),
    }
}
