//! The stories of `examples`, told as readers have them told.

use anyhow::Result;
use weft_e2e::ports::adjacent_ports;

use crate::beside::find_python;
use crate::frame;
use crate::python::Python;
use crate::report::Report;

/// Each with a command that its promises need.
const STORIES: [(&str, &str); 9] = [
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
/// Ports from its first on that a story uses.
const PORTS: u16 = 100;

/// Stories of which a command is left out; they must then fail.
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

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Leaves a command of this story out; the check must then fail.
    #[arg(long = "break", value_enum)]
    how: Option<Break>,
}

/// Installs the packages that the stories import, so that no installation runs next to other checks.
pub(crate) fn install_packages(python: &Python) -> Result<()> {
    STORIES.iter().try_for_each(|(story, _)| python.install_story_packages(story))
}

/// Tells them one after another.
pub(crate) fn run(args: Args) -> Report {
    let mut report = frame::report("stories", args.how);
    if let Err(error) = tell(args.how, &mut report) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn tell(how: Option<Break>, report: &mut Report) -> Result<()> {
    let Some(python) = find_python(report)? else { return Ok(()) };
    let broken = how.map(|how| format!("{how:?}").to_lowercase());
    for (story, command) in STORIES {
        let without = match &broken {
            None => None,
            Some(broken) if broken == story => Some(command),
            Some(_) => continue,
        };
        let told = python.story(story, adjacent_ports(PORTS)?, without);
        report.figure(story, told.is_ok());
        if let Err(error) = told {
            report.fail(format!("{story}: {error:#}"));
        }
    }
    Ok(())
}
