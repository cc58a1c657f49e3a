//! Reads totals from Callgrind's output files.

use super::clock::LIBRARY;

const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];
/// The function through which tokio polls every task.
const POLL: &str = "tokio::runtime::task::raw::poll";

/// The work of one or more processes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// Instructions in user space.
    pub(super) instructions: u64,
    pub(super) polls: u64,
    pub(super) allocations: u64,
    pub(super) system_calls: u64,
}

impl Totals {
    /// Adds an uncompressed profile, whose events are instructions and system calls.
    ///
    /// The slow clock's own work is omitted. Without Valgrind, reading a clock needs no system call.
    pub(super) fn add(&mut self, profile: &str) {
        let mut is_counted = true;
        let mut caller = "";
        let mut callee = "";
        let mut lines = profile.lines();
        while let Some(line) = lines.next() {
            let number =
                |text: &str, index| text.split(' ').nth(index).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
            match line.split_once('=') {
                Some(("ob", path)) => is_counted = !path.ends_with(LIBRARY),
                Some(("fn", name)) => caller = without_depth(name),
                Some(("cfn", name)) => callee = without_depth(name),
                Some(("calls", calls)) => {
                    if callee.strip_prefix(POLL).is_some_and(|rest| rest.is_empty() || rest.starts_with("::<")) {
                        self.polls += number(calls, 0);
                    } else if ALLOCATORS.contains(&callee) && !ALLOCATORS.contains(&caller) {
                        self.allocations += number(calls, 0);
                    }
                    // The next line is the inclusive cost of the call, which the callee's own lines repeat.
                    lines.next();
                }
                None if is_counted && line.starts_with(|first: char| first.is_ascii_digit()) => {
                    self.instructions += number(line, 1);
                    self.system_calls += number(line, 2);
                }
                _ => {}
            }
        }
    }
}

/// Removes the recursion depth from a name such as `malloc'2`.
fn without_depth(name: &str) -> &str {
    name.rsplit_once('\'').filter(|(_, depth)| depth.parse::<u32>().is_ok()).map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_own_costs_polls_and_outermost_allocations() {
        let profile = "events: Ir sysCount sysTime\nob=/bin/weft\nfn=run\n0 10\ncfn=tokio::runtime::task::raw::poll'2\ncalls=3 0\n0 900 9\n\
                       cfn=realloc\ncalls=2 0\n0 500\ncfn=tokio::runtime::task::raw::poll_other\ncalls=7 0\n0 1\n\n\
                       ob=/lib/libc.so.6\nfn=realloc\n0 400 1 20\ncfn=malloc\ncalls=2 0\n0 100\n\n\
                       ob=/lib/weft-slow-clock.so\nfn=clock_gettime\n0 50 5 1\n\ntotals: 460 6 21\n";
        let mut totals = Totals::default();
        totals.add(profile);
        assert_eq!(totals, Totals { instructions: 410, polls: 3, allocations: 2, system_calls: 1 });
    }
}
