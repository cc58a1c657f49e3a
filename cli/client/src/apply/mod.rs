//! `weft apply` and `weft export`: the cluster's definitions as a file.
//!
//! Both read the cluster into a private copy of the registry. `export` prints that copy. `apply` runs all its commands on the copy
//! first, so the registry's own code validates the whole file and determines the difference before the cluster changes.

mod binary;
mod execute;
mod export;
mod groups;
mod handlers;
mod manifest;
mod plan;
mod report;
mod resource;
mod roles;
mod schedules;
mod schemas;
mod services;
mod snapshot;
#[cfg(test)]
mod tests;
mod topics;

use weft_cli_base::args::Apply;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

pub use self::export::run as export;

use self::manifest::Manifest;
use self::plan::Plan;
use self::snapshot::{Scope, Snapshot};

pub async fn run(args: Apply, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let manifest = Manifest::read(&args.file, &target.namespace)?;
    let client = target.connect().await?;
    let snapshot = Snapshot::load(&client, &Scope::of(&manifest)).await?;
    let plan = Plan::new(&manifest, snapshot, args.force, &|name| std::env::var(name).ok())?;

    // Printing comes last, so that a closed pipe cannot interrupt the changes.
    let mut done = 0;
    let mut outcome = Ok(());
    for change in &plan.changes {
        if !args.dry_run
            && let Err(failure) = execute::change(&client, &plan.registry, change).await
        {
            let progress =
                format!("{done} of {} changes were made; apply the file again to continue", plan.changes.len());
            outcome = Err(failure.context(&change.definition.to_string()).and(&progress));
            break;
        }
        done += 1;
    }
    if !output.json {
        let mut lines = plan.changes[..done].iter().flat_map(report::change_lines);
        outcome = outcome.and(lines.try_for_each(|line| output.line(line)).and_then(|()| output.flush()));
        for warning in &plan.warnings {
            eprintln!("weft: warning: {warning}");
        }
    }
    outcome?;
    output.print_result(&report::to_json(&plan, args.dry_run), report::summary(&plan, args.dry_run))
}
