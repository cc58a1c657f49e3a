//! The mesh under failure and traffic changes, with ordinary servers (gRPC in Python, HTTP and Thrift in Node.js) and three
//! nodes that are configured through the command line.

mod client;
mod failures;
mod load;
mod ownership;
mod rate_limits;
mod services;
mod traffic;

use anyhow::{Context, Result};
use weft_e2e::cluster::Cluster;

use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness};
use client::Protocol;
use services::Backends;

/// Wrong settings that the check must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// Outlier ejection is disabled, and instances are used in turn.
    Ejection,
    /// The canary gets 13 % of the calls.
    Split,
    /// The rate limit is 30 % too low.
    Limit,
    /// Calls are not hedged.
    Hedge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Failures,
    Canary,
    RateLimits,
    Routing,
    Ownership,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Runs only these parts. With --break, the default is the part that must fail.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    #[command(flatten)]
    frame: harness::Args<Break>,
}

impl Args {
    fn runs(&self, part: Part) -> bool {
        match self.frame.how {
            _ if !self.only.is_empty() => self.only.contains(&part),
            None => true,
            Some(Break::Ejection) => part == Part::Failures,
            Some(Break::Split) => part == Part::Canary,
            Some(Break::Limit) => part == Part::RateLimits,
            Some(Break::Hedge) => part == Part::Routing,
        }
    }
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report =
        python_harness::python("mesh", args.frame.how, args.frame.keep, async |python, _, cluster, report| {
            check(&args, python, cluster, report).await
        })
        .await;
    if args.runs(Part::Ownership) {
        match ownership::check().await {
            Ok(figures) => report.figure("ownership", figures),
            Err(error) => report.fail(format!("{error:#}")),
        }
    }
    report
}

async fn check(args: &Args, python: &Python, cluster: &Cluster, report: &mut Report) -> Result<()> {
    let fault = args.frame.how;
    for protocol in [Protocol::Grpc, Protocol::Http, Protocol::Thrift] {
        let backends = Backends::start(python, cluster, protocol)?;
        let context = |part| format!("{part} with {protocol}");
        if args.runs(Part::Failures) {
            failures::check_broken(&backends, fault, report).await.context(context("a broken instance"))?;
            failures::check_flaky(&backends, fault, report).await.context(context("a flaky instance"))?;
        }
        if args.runs(Part::Canary) {
            traffic::check_canary(&backends, fault, report).await.context(context("a canary"))?;
        }
        if args.runs(Part::RateLimits) {
            rate_limits::check_rejection(&backends).await.context(context("a low rate limit"))?;
            if protocol == Protocol::Http {
                rate_limits::check_rates(&backends, fault, report).await.context(context("a rate limit"))?;
            }
        }
        // The Thrift client uses the framed transport, which has no headers.
        if args.runs(Part::Routing) && protocol != Protocol::Thrift {
            traffic::check_routing(&backends).await.context(context("routing"))?;
            traffic::check_hedging(&backends, fault).await.context(context("hedging"))?;
        }
    }
    Ok(())
}
