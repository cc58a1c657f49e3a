//! Restores and promotes with the binary of any release.

use anyhow::Result;

use crate::node::Node;

/// The flags that take a cluster into service unchanged. Releases before 0.7 do that without them.
const FLAGS: [&str; 2] = ["--takeover", "--apply-retention"];

/// Runs `weft backup restore` or `weft mirror promote`, with those of [`FLAGS`] that the command has.
pub(crate) fn take_over(node: &Node, arguments: &[&str]) -> Result<()> {
    let help = node.sandbox.run(node.sandbox.command().args(arguments).arg("--help"))?;
    let flags = Vec::from_iter(FLAGS.into_iter().filter(|flag| help.contains(flag)));
    node.cli(&[arguments, &flags].concat()).map(drop)
}
