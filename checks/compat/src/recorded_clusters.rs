//! The clusters in `checks/compat/clusters`: how the released binaries wrote each, and how it must open.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::facts::{self, Facts, require_all};
use crate::node::NAMES;
use crate::release::{Binaries, Release, gate_path};
use crate::scenario::Scenario;
use crate::{dead_node, standby, stored};

pub(crate) const DEAD_NODE: Recording =
    Recording { history: History::DeadNode { upgraded_to: Release(6) }, release: Release(5) };
pub(crate) const RECORDINGS: [Recording; 8] = [
    Recording { history: History::Killed, release: Release(3) },
    Recording { history: History::Killed, release: Release(4) },
    Recording { history: History::Killed, release: Release(5) },
    DEAD_NODE,
    Recording { history: History::Standby, release: Release(5) },
    Recording { history: History::Standby, release: Release(6) },
    Recording { history: History::Unfinalized { upgraded_to: Release(6) }, release: Release(3) },
    Recording { history: History::Unfinalized { upgraded_to: Release(6) }, release: Release(5) },
];

const EXPECTED: &str = "expected.txt";

/// A directory with the data directories of stopped nodes, and the values that a client must see in them.
#[derive(Clone, Copy)]
pub(crate) struct Recording {
    history: History,
    /// The release that created the cluster, and whose feature level it has.
    pub(crate) release: Release,
}

#[derive(Clone, Copy)]
enum History {
    /// Three nodes were killed at different log positions, the last with an uncommitted entry.
    Killed,
    /// One node went on under a later release, without finalizing.
    Unfinalized { upgraded_to: Release },
    /// Two of three nodes went on under a later release. The third is lost, and was never removed.
    DeadNode { upgraded_to: Release },
    /// A standby and its source, of one node each.
    Standby,
}

impl fmt::Display for Recording {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let history = match self.history {
            History::Killed => "killed",
            History::Unfinalized { .. } => "unfinalized",
            History::DeadNode { .. } => "dead-node",
            History::Standby => "standby",
        };
        write!(formatter, "{history}-{}", self.release.0)
    }
}

/// Returns the steps with which a cluster at the feature level of `release` is written and queried.
pub(crate) fn scenario(release: Release) -> Result<Scenario> {
    Scenario::read(&gate_path("clusters/scenario.txt"), release)
}

/// Records the clusters that have no expected values yet.
pub(crate) fn record_missing(binaries: &Binaries) -> Result<()> {
    for recording in RECORDINGS.into_iter().filter(|recording| !recording.path(EXPECTED).exists()) {
        match recording.record(binaries) {
            Ok(()) => println!("Recorded {recording}."),
            Err(error) => eprintln!("cannot record {recording}: {error:#}"),
        }
    }
    ensure!(RECORDINGS.iter().all(|recording| recording.path(EXPECTED).exists()), "some recordings are missing");
    Ok(())
}

impl Recording {
    fn path(self, file: &str) -> PathBuf {
        gate_path("clusters").join(self.to_string()).join(file)
    }

    fn archives(self) -> Vec<PathBuf> {
        let names = match self.history {
            History::Killed => &NAMES[..],
            History::Unfinalized { .. } => &NAMES[..1],
            History::DeadNode { .. } => &NAMES[..2],
            History::Standby => &["standby", "source"],
        };
        names.iter().map(|name| self.path(&format!("{name}.tar.zst"))).collect()
    }

    /// Prepares three nodes, of which the first have the recorded data directories.
    pub(crate) fn unpack(self, binary: &Path) -> Result<Cluster> {
        let cluster = Cluster::new(binary, NAMES.len())?;
        self.archives().iter().enumerate().try_for_each(|(index, archive)| cluster.unpack(index, archive))?;
        Ok(cluster)
    }

    fn record(self, binaries: &Binaries) -> Result<()> {
        let first = binaries.of(self.release)?;
        let last = match self.history {
            History::Unfinalized { upgraded_to } | History::DeadNode { upgraded_to } => binaries.of(upgraded_to)?,
            History::Killed | History::Standby => first,
        };
        let scenario = scenario(self.release)?;
        let archives = self.archives();
        fs::create_dir_all(self.path(""))?;

        match self.history {
            History::Killed => pack(write_killed(first, &scenario)?, &archives)?,
            History::Unfinalized { .. } => pack(self.write_upgraded(first, last, 1)?, &archives)?,
            History::DeadNode { .. } => pack(self.write_upgraded(first, last, 3)?, &archives)?,
            History::Standby => standby::record(first, &scenario, &archives[0], &archives[1])?,
        }
        facts::write_stable(&self.path(EXPECTED), || self.observe(last, &scenario))
    }

    /// Bootstraps `count` nodes with `first`, and goes on with `last` on those that the recording has.
    fn write_upgraded(self, first: &Path, last: &Path, count: usize) -> Result<Cluster> {
        let scenario = scenario(self.release)?;
        let mut cluster = Cluster::bootstrap(first, count)?;
        scenario.run(&["first"], cluster.node(0))?;
        cluster.kill_all();

        cluster.start_until_ready(last, self.archives().len())?;
        scenario.run(&["second"], cluster.node(0))?;
        cluster.require_level(self.release.feature_level())?;
        Ok(cluster)
    }

    /// Returns what a client sees after the release that ran last has opened the recording.
    fn observe(self, released: &Path, scenario: &Scenario) -> Result<Facts> {
        let archives = self.archives();
        let cluster = match self.history {
            History::Killed | History::Unfinalized { .. } => Cluster::open(released, &archives)?,
            History::DeadNode { .. } => {
                let mut cluster = self.unpack(released)?;
                cluster.start_until_ready(released, archives.len())?;
                cluster
            }
            History::Standby => standby::promote(released, &archives[0])?,
        };
        scenario.run(&["queries"], cluster.node(0))
    }

    /// Checks that `binary` opens the recording whole.
    pub(crate) fn check(self, binary: &Path) -> Result<()> {
        let scenario = scenario(self.release)?;
        let expected = facts::read(&self.path(EXPECTED))?;
        let verify = |node: &_| require_all(&expected, &scenario.run(&["queries"], node)?);
        let archives = self.archives();

        let cluster = match self.history {
            History::Killed | History::Unfinalized { .. } => Cluster::open(binary, &archives)?,
            History::DeadNode { .. } => {
                let mut cluster = self.unpack(binary)?;
                dead_node::remove(&mut cluster, binary, self.release)?;
                cluster
            }
            History::Standby => {
                let switched = standby::switch(binary, &archives[0], &archives[1]).context("switch")?;
                verify(switched.node(0)).context("after a switch")?;
                standby::promote(binary, &archives[0]).context("promote")?
            }
        };
        stored::check_opened(cluster, binary, self.release, verify)
    }
}

fn write_killed(binary: &Path, scenario: &Scenario) -> Result<Cluster> {
    let mut cluster = Cluster::bootstrap(binary, 3)?;
    scenario.run(&["first"], cluster.node(0))?;
    // A shutdown writes checkpoints.
    cluster.roll(binary)?;
    cluster.transfer_shards("n1")?;

    cluster.kill(2);
    scenario.run(&["second"], cluster.node(0))?;

    // The leader notices a killed follower at once, but appends for a frozen one.
    cluster.node(1).signal(Signal::STOP)?;
    let published = cluster.node(0).cli(&["publish", "unconfirmed", "--data", "maybe", "--timeout", "1s"]);
    ensure!(published.is_err(), "one of three nodes has committed an event");
    Ok(cluster)
}

fn pack(mut cluster: Cluster, archives: &[PathBuf]) -> Result<()> {
    cluster.kill_all();
    archives.iter().enumerate().try_for_each(|(index, archive)| cluster.pack(index, archive))
}
