//! Reads the resource use of processes from `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Zero-based field indexes in `stat`, counted after the process name. They are fields 10, 12, 14 and 15 in proc(5).
const MINOR_FAULTS: usize = 7;
const MAJOR_FAULTS: usize = 9;
const UTIME: usize = 11;
const STIME: usize = 12;

/// CPU seconds of some processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cpu {
    pub(crate) user: f64,
    pub(crate) system: f64,
}

impl Cpu {
    /// Returns the total CPU time of `pids` since they started.
    pub(crate) fn of(pids: &[u32]) -> Result<Cpu> {
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        let mut cpu = Cpu::default();
        for pid in pids {
            let [user, system] = stat(&Path::new("/proc").join(pid.to_string()), [UTIME, STIME])?;
            cpu.user += user as f64 / ticks_per_second;
            cpu.system += system as f64 / ticks_per_second;
        }
        Ok(cpu)
    }

    /// Returns user plus system time.
    pub(crate) fn total(&self) -> f64 {
        self.user + self.system
    }

    /// Returns the CPU time used since `before`.
    pub(crate) fn since(&self, before: &Cpu) -> Cpu {
        Cpu { user: self.user - before.user, system: self.system - before.system }
    }
}

/// Resident bytes of one process.
pub(crate) fn resident_bytes(pid: u32) -> Result<u64> {
    let statm =
        fs::read_to_string(format!("/proc/{pid}/statm")).with_context(|| format!("read the memory of {pid}"))?;
    let pages: u64 = statm.split_whitespace().nth(1).context("a field of statm")?.parse().context("pages")?;
    Ok(pages * rustix::param::page_size() as u64)
}

/// Returns the total bytes that `pids` have sent to disks, or to the page cache on their way there.
pub(crate) fn written_bytes(pids: &[u32]) -> Result<u64> {
    pids.iter().map(|pid| count(Path::new(&format!("/proc/{pid}/io")), &["write_bytes:"])).sum()
}

/// Returns the total bytes that `pids` have read from files, whether or not the page cache had them.
pub(crate) fn read_bytes(pids: &[u32]) -> Result<u64> {
    pids.iter().map(|pid| count(Path::new(&format!("/proc/{pid}/io")), &["rchar:"])).sum()
}

/// Returns whether all threads of `pids` sleep: none runs, or waits for a CPU or a disk.
pub(crate) fn is_idle(pids: &[u32]) -> Result<bool> {
    for pid in pids {
        for thread in fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("list the threads of {pid}"))? {
            // A thread that has exited since it was listed was not asleep.
            let stat = read(&thread?.path().join("stat")).unwrap_or_default();
            if !stat.rsplit(')').next().is_some_and(|fields| fields.starts_with(" S")) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Raises the open-file limit to the hard limit. Many systems default to 1,024.
pub(crate) fn allow_all_descriptors() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).context("allow more open files")
}

/// The resource use of one or more threads.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) cpu_ns: u64,
    /// Voluntary and involuntary context switches.
    pub(crate) switches: u64,
    /// Page faults.
    pub(crate) faults: u64,
}

/// A snapshot of the threads of some processes.
pub(crate) struct Threads {
    /// Each thread's name and usage, by its directory in `/proc`.
    all: BTreeMap<PathBuf, (String, Usage)>,
    /// Reads and writes of files, pipes and event descriptors. Those of sockets are not counted.
    pub(crate) transfers: u64,
}

impl Threads {
    /// Takes a snapshot of all threads of `pids`.
    pub(crate) fn of(pids: &[u32]) -> Result<Threads> {
        let mut all = BTreeMap::new();
        let mut transfers = 0;
        for pid in pids {
            let directory = Path::new("/proc").join(pid.to_string());
            transfers += count(&directory.join("io"), &["syscr:", "syscw:"])?;
            for thread in fs::read_dir(directory.join("task")).with_context(|| format!("list the threads of {pid}"))? {
                let thread = thread?.path();
                // The thread may have exited since it was listed.
                if let Ok(used) = used(&thread) {
                    all.insert(thread, used);
                }
            }
        }
        Ok(Threads { all, transfers })
    }

    /// Returns each thread's name and its CPU nanoseconds since `before`.
    pub(crate) fn cpu_since(&self, before: &Threads) -> Vec<(&str, u64)> {
        let earlier = |thread: &PathBuf| before.all.get(thread).map_or(0, |(_, used)| used.cpu_ns);
        self.all
            .iter()
            .map(|(thread, (name, now))| (name.as_str(), now.cpu_ns.saturating_sub(earlier(thread))))
            .collect()
    }

    /// Returns the usage since `before`, summed by thread name. Threads that have exited are not included.
    pub(crate) fn since(&self, before: &Threads) -> BTreeMap<&str, Usage> {
        let mut kinds = BTreeMap::<&str, Usage>::new();
        for (thread, (name, now)) in &self.all {
            let before = before.all.get(thread).map(|(_, before)| *before).unwrap_or_default();
            let kind = kinds.entry(name).or_default();
            kind.cpu_ns += now.cpu_ns.saturating_sub(before.cpu_ns);
            kind.switches += now.switches.saturating_sub(before.switches);
            kind.faults += now.faults.saturating_sub(before.faults);
        }
        kinds
    }
}

/// Returns a thread's name and usage.
fn used(thread: &Path) -> Result<(String, Usage)> {
    let cpu_ns = read(&thread.join("schedstat"))?.split(' ').next().context("a field of schedstat")?.parse()?;
    let switches = count(&thread.join("status"), &["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"])?;
    let [minor, major] = stat(thread, [MINOR_FAULTS, MAJOR_FAULTS])?;
    let name = read(&thread.join("comm"))?.trim().to_owned();
    Ok((name, Usage { cpu_ns, switches, faults: minor + major }))
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("read {}", file.display()))
}

/// Fields of the `stat` of a process or a thread.
fn stat<const COUNT: usize>(directory: &Path, fields: [usize; COUNT]) -> Result<[u64; COUNT]> {
    let text = read(&directory.join("stat"))?;
    // The name, in parentheses, may contain any character.
    let all: Vec<&str> = text.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let mut values = [0_u64; COUNT];
    for (value, field) in values.iter_mut().zip(fields) {
        *value = all.get(field).context("a field of stat")?.parse().context("a number in stat")?;
    }
    Ok(values)
}

/// Sums the values on the lines of `file` that start with `names`.
fn count(file: &Path, names: &[&str]) -> Result<u64> {
    let text = read(file)?;
    let mut sum = 0;
    for name in names {
        let value = text.lines().find_map(|line| line.strip_prefix(*name)).with_context(|| format!("no {name}"))?;
        sum += value.trim().parse::<u64>().with_context(|| format!("the number of {name}"))?;
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_usage_to_the_right_thread() {
        let of_this_process = || Threads::of(&[std::process::id()]).expect("it is there");
        let before = of_this_process();
        let (done, finished) = std::sync::mpsc::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let work = move || {
            done.send(std::hint::black_box(vec![1_u8; 8 << 20]).len()).expect("it is waited for");
            let _ = released.recv();
        };
        let worker = std::thread::Builder::new().name("some-work".into()).spawn(work).expect("there are threads");
        finished.recv().expect("it is done");
        let after = of_this_process();
        let used = after.since(&before)["some-work"];
        assert!(used.cpu_ns > 0 && used.faults > 0, "{used:?}");
        drop(release);
        worker.join().expect("it ends");
    }
}
