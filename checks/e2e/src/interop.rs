//! Third-party test suites against three nodes. Go builds them, and `interop.py` runs them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use weft_e2e::cluster::{Cluster, binary};

use crate::go::{self, Source};
use crate::python::Python;
use crate::report::{Case, Report};
use crate::{harness, python_harness};

const H2SPEC: &str = "github.com/summerwind/h2spec v2.2.1+incompatible";
const GRPC: &str = "google.golang.org/grpc v1.86.0";
const CONFORMANCE: &str = "connectrpc.com/conformance v1.0.7";

/// h2spec, gRPC's cases over one and two hops, and the conformance suite. Each installed proxy adds one.
const CASES_MIN: usize = 4;

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The servers of the suites are not registered.
    Unregistered,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let fault = args.fault_name();
    let programs = match programs() {
        Ok(programs) => programs,
        Err(error) => {
            let mut report = harness::report("interop", args.how);
            report.skip(&format!("{error:#}"));
            return report;
        }
    };
    python_harness::python("interop", args.how, args.keep, async |python, directory, cluster, report| {
        check(python, directory, &programs, &fault, cluster, report)
    })
    .await
}

fn check(
    python: &Python,
    directory: &Path,
    programs: &Path,
    fault: &str,
    cluster: &Cluster,
    report: &mut Report,
) -> Result<()> {
    let weft = binary()?;
    let nodes = cluster.addresses().join(",");
    let [weft, programs, directory] =
        [&weft, programs, directory].map(|path| path.to_str().context("the path is not UTF-8"));
    let arguments =
        ["--weft", weft?, "--programs", programs?, "--folder", directory?, "--nodes", &nodes, "--spoil", fault];
    let cases: Vec<Case> = python.program("interop.py", &arguments)?.lines()?;
    report.check(cases.len() >= CASES_MIN, || format!("{} cases ran, not at least {CASES_MIN}", cases.len()));
    // Each suite reports its score. Proxies that are not installed report nothing.
    for Case { case, passed, why } in cases {
        report.check(passed, || format!("{case}: {why}"));
        report.figure(&case, why);
    }
    Ok(())
}

/// Builds the suites' programs if necessary, and returns their directory.
fn programs() -> Result<PathBuf> {
    let versions = [H2SPEC, GRPC, CONFORMANCE].map(|module| module.rsplit(' ').next().unwrap_or_default());
    let directory = go::cache()?.join(format!("interop-{}", versions.join("-")));
    for (name, module, package) in [
        ("h2spec", H2SPEC, "github.com/summerwind/h2spec/cmd/h2spec"),
        ("interop-client", GRPC, "google.golang.org/grpc/interop/client"),
        ("interop-server", GRPC, concat!(env!("CARGO_MANIFEST_DIR"), "/go/interop_server.go")),
        ("conformance", CONFORMANCE, "connectrpc.com/conformance/cmd/connectconformance"),
        ("conformance-server", CONFORMANCE, "connectrpc.com/conformance/cmd/grpcserver"),
    ] {
        go::build(&directory.join(name), || Ok(Source::of(module, package)))?;
    }
    Ok(directory)
}
