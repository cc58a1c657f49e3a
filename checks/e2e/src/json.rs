//! Weft's API and a gRPC service over JSON and gRPC-Web, with Python's standard HTTP client. Also checks the responses
//! against the OpenAPI document.

use std::path::Path;

use anyhow::Result;
use weft_e2e::cluster::{Cluster, weft};

use crate::grpc::{SERVICE, callable};
use crate::python::Python;
use crate::python_harness;
use crate::report::{Case, Report};

/// Cases of `json_api.py`, `openapi.py`, `openapi_spec.py` and `openapi_types.js`.
const CASES: usize = 14 + 2 + 3 + 1;
/// The packages that `openapi_types.js` runs.
pub(crate) const PACKAGES: [&str; 2] = ["typescript@5.9.3", "openapi-typescript@7.13.0"];

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The instance omits the first byte of the data.
    Data,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let fault = args.fault_name();
    python_harness::python("json", args.how, args.keep, async |python, directory, cluster, report| {
        check(python, directory, &fault, cluster, report).await
    })
    .await
}

async fn check(
    python: &Python,
    directory: &Path,
    fault: &str,
    cluster: &mut Cluster,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let server = python.server("json", directory, fault)?;
    // The instance's home is node 2, and the client connects to node 1.
    weft(&["--server", &nodes[1], "service", "register", SERVICE, "--address", &server.address, "--check", "grpc"])?;
    callable(&nodes, SERVICE, 1).await?;
    let mut cases: Vec<Case> = Vec::new();
    for program in ["json_api.py", "openapi.py", "openapi_spec.py"] {
        cases.extend(python.program(program, &["--server", &nodes[0]])?.lines::<Case>()?);
    }
    cases.extend(python.node_with(&PACKAGES, "openapi_types.js", &[&nodes[0]])?.lines::<Case>()?);
    report.cases(cases, CASES);
    Ok(())
}
