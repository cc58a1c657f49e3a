//! The `weft` binary: parses the command line, and dispatches to the commands in the `weft-cli-*` crates.
//!
//! Results go to stdout, and everything else to stderr. On failure, including a usage error, the exit status is 1 and stderr has one
//! line per reason. With `--json`, it has one object `{"code", "message", "retry"}`.

// These macros shadow the standard ones, and escape control characters.
#[allow(unused_imports, reason = "any later print in this crate must be escaped too")]
#[macro_use]
extern crate weft_cli_base;

mod completion;
mod man;
mod version;

use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use weft_cli_base::args::{Cli, Command};
use weft_cli_base::failure::Failure;
use weft_cli_base::flag_names::TypedFlags;
use weft_cli_base::output::{Output, wants_json};
use weft_cli_base::server::Target;
use weft_cli_base::{context, help};
use weft_cli_client::{
    access, apply, backup, bench, call, check, cluster, event, file, flow, get, group, handler, health, lock, login,
    mirror, namespace, publish, request, schedule, schema, service, subscribe, tap, thrift, top, topic, transaction,
    user, why,
};
use weft_cli_node::{agent, bundle, ca, config, dev, recover, shard, start};
use weft_host::threads;
use weft_kubernetes_cli::{controller, create_secrets, inject, pre_stop};

fn main() -> ExitCode {
    version::register();
    let matches = command().try_get_matches();
    let (cli, matches) = match matches.and_then(|matches| Ok((parse_matches(&matches)?, matches))) {
        Ok(parsed) => parsed,
        Err(error) => return help_or_usage(&error),
    };
    let is_node = matches!(cli.command, Command::Dev(_) | Command::Start(_));
    if is_node && cfg!(quick_build) {
        eprintln!(
            "This unoptimised build is not for production or benchmarks; for those, use `cargo build --release`."
        );
    }
    let has_one_thread = is_node || matches!(cli.command, Command::Agent(_));
    let runtime = match if has_one_thread { threads::lane() } else { threads::of_client() } {
        Ok(runtime) => runtime,
        Err(error) => return Failure::from(error).report(!cli.json.is_empty()),
    };
    let json = !cli.json.is_empty();
    // The errors of these commands name the keys of files.
    let reads_settings = is_node || matches!(cli.command, Command::Apply(_) | Command::Inject(_) | Command::Config(_));
    let outcome = runtime.block_on(run(cli));
    // Reads of stdin cannot be cancelled; they must not hold up the exit.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if reads_settings => failure.report(json),
        Err(failure) => TypedFlags::new(&Cli::command(), &matches).reword(failure).report(json),
    }
}

/// Builds the parsed command line. `--token-file` on the command line overrides `WEFT_TOKEN`.
fn parse_matches(matches: &clap::ArgMatches) -> Result<Cli, clap::Error> {
    let mut cli = Cli::from_arg_matches(matches)?;
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    if is_typed("node_token_file") && !is_typed("node_token") {
        cli.target.token.prefer_file();
    }
    // The variables can describe another cluster than the context: neither the command nor their credentials may reach the wrong
    // one. `weft login` gives the exported token to a context on purpose.
    let is_exported = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
    if is_typed("context") && (is_exported("server") || !matches!(cli.command, Command::Login)) {
        cli.target.retain(is_typed);
    }
    if is_exported("context") && is_exported("server") && cli.command.takes_context() {
        let message =
            "WEFT_CONTEXT and WEFT_SERVER are both set, and can name different clusters; unset one, or pass --context";
        return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
    }
    // `weft health` would ignore these flags, and report on a different node than the one they name.
    if matches!(cli.command, Command::Health(_)) && (is_typed("server") || is_typed("context")) {
        let message = "`weft health` checks one node through its admin port and does not accept --server or \
         --context; set the port with --admin-listen, or check the whole cluster with `weft cluster \
         status --check`";
        return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
    }
    Ok(cli)
}

/// The complete command tree. Commands that do not connect to a cluster accept the connection flags but hide them in
/// their help; `parse_matches` rejects those that would mislead.
fn command() -> clap::Command {
    let command = help::with_command_groups(without_empty_variables(Cli::command().version(version::text())));
    let hidden = |ids: &[&str]| -> Vec<clap::Arg> {
        let found = command.get_arguments().filter(|argument| ids.contains(&argument.get_id().as_str()));
        found.map(|argument| argument.clone().hide(true).required(false)).collect()
    };
    let all = hidden(&[
        "context",
        "server",
        "node_ca",
        "node_cert",
        "node_key",
        "node_token",
        "node_token_file",
        "namespace",
    ]);
    let server = hidden(&["context", "server"]);
    // `weft thrift` connects to the Thrift listener at `--address`, not to `--server`.
    let command = command.mut_subcommand("thrift", |thrift| thrift.args(server));
    [
        "dev",
        "start",
        "health",
        "ca",
        "config",
        "shard",
        "recover",
        "completion",
        "man",
        "version",
        "create-secrets",
        "cni",
    ]
    .into_iter()
    .fold(command, |command, name| command.mut_subcommand(name, |subcommand| subcommand.args(all.clone())))
}

/// Treats an empty environment variable as unset, so that the flag's default applies.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let empty = |name: &std::ffi::OsStr| std::env::var_os(name).is_some_and(|text| text.is_empty());
    let command = command.mut_args(|arg| {
        let unset = arg.get_env().is_some_and(empty);
        if unset { arg.env(None::<&'static str>) } else { arg }
    });
    command.mut_subcommands(without_empty_variables)
}

/// Prints the help or version if requested, and the help for a command that lacks its subcommand. Reports any other
/// usage error as one line.
fn help_or_usage(error: &clap::Error) -> ExitCode {
    let bare = error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if error.use_stderr() && !bare {
        return Failure::usage(error).report(wants_json());
    }
    // Ignore write errors, such as a pipe that its reader has closed.
    let _ = error.print();
    if bare { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

async fn run(cli: Cli) -> Result<(), Failure> {
    if let Command::Lock(args) = &cli.command
        && let Some(role) = lock::ChildRole::of_this_process()
    {
        return role.run(args).await;
    }
    let mut output = Output::new(!cli.json.is_empty());
    let target = Target::new(match cli.command.takes_context() {
        true => context::complete(cli.target.clone(), cli.context.as_deref())?,
        false => cli.target.clone(),
    });
    match cli.command {
        Command::Dev(dev) => dev::run(dev).await?,
        Command::Start(start) => start::run(*start).await?,
        Command::Topic(command) => topic::run(command, &target, &mut output).await?,
        Command::Schema(command) => schema::run(command, &target, &mut output).await?,
        Command::Context(command) => context::run(command, cli.target, cli.context.as_deref(), &mut output)?,
        Command::Login => login::run(cli.target, cli.context.as_deref(), &mut output).await?,
        Command::User(command) => user::run(command, &target, &mut output).await?,
        Command::Token(command) => access::token(command, &target, &mut output).await?,
        Command::Role(command) => access::role(command, &target, &mut output).await?,
        Command::Grant(command) => access::grant(command, &target, &mut output).await?,
        Command::Namespace(command) => namespace::run(command, &target, &mut output).await?,
        Command::Group(command) => group::run(command, &target, &mut output).await?,
        Command::Flow { topic, group, within } => {
            flow::run(topic.as_deref(), group.as_deref(), within, &target, &mut output).await?;
        }
        Command::Handler(command) => handler::run(command, &target, &mut output).await?,
        Command::Transaction(command) => transaction::run(command, &target, &mut output).await?,
        Command::Publish(publish) => publish::run(*publish, &target, &mut output).await?,
        Command::Event(command) => event::run(command, &target, &mut output).await?,
        Command::Schedule(command) => schedule::run(command, &target, &mut output).await?,
        Command::Request(request) => request::run(request, &target, &mut output).await?,
        Command::Subscribe(subscribe) => Box::pin(subscribe::run(subscribe, &target, &mut output)).await?,
        Command::Get(get) => get::run(get, &target, &mut output).await?,
        Command::Lock(args) => lock::run(args, &target).await?,
        Command::File(command) => file::run(command, &target, &mut output).await?,
        Command::Apply(args) => apply::run(args, cli.target.namespace.as_deref(), &target, &mut output).await?,
        Command::Export(args) => apply::export(args, &target, &mut output).await?,
        Command::Mirror(command) => mirror::run(*command, &target, &mut output).await?,
        Command::Backup(command) => backup::run(command, &target, &mut output).await?,
        Command::Bench(command) => bench::run(command, &target, &mut output).await?,
        Command::Service(command) => service::run(command, &target, &mut output).await?,
        Command::Call(call) => call::run(call, &target, &mut output).await?,
        Command::Thrift(command) => thrift::run(command, &target, &mut output).await?,
        Command::Cluster(command) => {
            cluster::run(command, weft_cli_node::upgrade_config::load, &target, &mut output).await?
        }
        Command::Agent(args) => agent::run(*args, &target, &mut output).await?,
        Command::Inject(args) => inject::run(args, &target, &mut output)?,
        Command::Tap(tap) => tap::run(tap, &target, &mut output).await?,
        Command::Top(top) => top::run(top, &target, &mut output).await?,
        Command::SupportBundle(args) => bundle::run(*args, &target, &mut output).await?,
        Command::Check(check) => check::run(check, &target, &mut output).await?,
        Command::Why { about, since } => why::run(&about, since, &target, &mut output).await?,
        Command::Health(health) => health::run(health, &mut output).await?,
        Command::CreateSecrets(args) => create_secrets::run(args, &mut output).await?,
        Command::Controller(args) => controller::run(&args.only_namespaces, &target).await?,
        #[cfg(target_os = "linux")]
        Command::Cni(command) => weft_kubernetes_cli::cni::run(command, agent::PACKET_RULES).await?,
        #[cfg(not(target_os = "linux"))]
        Command::Cni(_) => return Err(Failure::invalid("`weft cni` runs only on Linux")),
        Command::PreStop { pod, pause, wait } => pre_stop::run(&pod, pause, wait, &target, &mut output).await?,
        Command::Ca(command) => ca::run(command, &mut output)?,
        Command::Config(command) => config::run(command, &mut output)?,
        Command::Shard(command) => shard::run(command, &mut output)?,
        Command::Recover(command) => recover::run(command, &mut output).await?,
        Command::Completion { shell } => completion::run(shell)?,
        Command::Man { dir } => man::run(&dir, &mut output)?,
        Command::Version => version::run(&mut output)?,
    }
    output.flush()
}

#[cfg(test)]
mod deploy_tests;
#[cfg(test)]
mod tests;
