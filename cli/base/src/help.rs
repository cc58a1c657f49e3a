//! The layout of `weft --help`: commands grouped under headings, which clap does not support natively.

use clap::Command;

/// The heading of the flags that all commands accept.
pub const GLOBAL_HEADING: &str = "Global options";

/// Every top-level command under its heading, in display order.
pub const COMMAND_GROUPS: [(&str, &[&str]); 8] = [
    ("Run nodes", &["dev", "start", "config"]),
    (
        "Events",
        &[
            "topic",
            "publish",
            "subscribe",
            "get",
            "lock",
            "group",
            "transaction",
            "handler",
            "request",
            "schedule",
            "event",
            "schema",
            "file",
        ],
    ),
    ("Services", &["service", "call", "thrift", "agent", "inject"]),
    ("Operations", &["cluster", "apply", "export", "backup", "mirror", "recover", "bench"]),
    ("Run by the Helm chart", &["pre-stop", "create-secrets", "controller", "cni"]),
    ("Monitoring and troubleshooting", &["health", "check", "top", "tap", "flow", "why", "shard", "support-bundle"]),
    ("Security", &["token", "user", "role", "grant", "namespace", "ca"]),
    ("Client setup", &["context", "login", "completion", "man", "version"]),
];

/// Replaces the flat command list in the root command's help with [`COMMAND_GROUPS`].
pub fn with_command_groups(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in COMMAND_GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}{GLOBAL_HEADING}:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}
