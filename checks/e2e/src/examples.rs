//! Runs the examples in `examples` the way their readers do.

use anyhow::Result;
use weft_e2e::ports::adjacent_ports;

use crate::harness;
use crate::python::Python;
use crate::python_harness::find_python;
use crate::report::Report;

/// Each example, with a word from a command that its guarantees depend on.
const EXAMPLES: [(&str, &str); 9] = [
    ("hello", "register"),
    ("ping", "register"),
    ("balance", "keyed"),
    ("upload", "handler"),
    ("observers", "create"),
    ("formats", "publish"),
    ("cart", "owned"),
    ("ticker", "Forecast/handle"),
    ("capacity", "assistant"),
];
/// The number of consecutive ports that an example uses.
const PORTS: u16 = 100;

/// The example in which to skip a command, which must make it fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    Hello,
    Ping,
    Balance,
    Upload,
    Observers,
    Formats,
    Cart,
    Ticker,
    Capacity,
}

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Skips a command of this example. The check must then fail.
    #[arg(long = "break", value_enum)]
    how: Option<Break>,
}

/// Installs the packages that the examples import, so that no installation runs concurrently with other checks.
pub(crate) fn install_packages(python: &Python) -> Result<()> {
    EXAMPLES.iter().try_for_each(|(example, _)| python.install_example_packages(example))
}

/// Runs the examples one after another.
pub(crate) fn run(args: Args) -> Report {
    let mut report = harness::report("stories", args.how);
    if let Err(error) = run_all(args.how, &mut report) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn run_all(fault: Option<Break>, report: &mut Report) -> Result<()> {
    let Some(python) = find_python(report)? else { return Ok(()) };
    let broken = fault.map(|fault| format!("{fault:?}").to_lowercase());
    for (example, command) in EXAMPLES {
        let without = match &broken {
            None => None,
            Some(broken) if broken == example => Some(command),
            Some(_) => continue,
        };
        let result = python.run_example(example, adjacent_ports(PORTS)?, without);
        report.figure(example, result.is_ok());
        if let Err(error) = result {
            report.fail(format!("{example}: {error:#}"));
        }
    }
    Ok(())
}
