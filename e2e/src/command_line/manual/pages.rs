//! Test setup for the README and the pages on getting started, events, clients, upgrades and configuration.

use super::{INSTALLED, PLAIN, Page, ROOT, RUNS};

pub(super) const PAGES: &[Page] = &[
    Page { name: "start/quick-start", left_out: &[("weft dev", RUNS)], ..PLAIN },
    Page { name: "operations/upgrades", left_out: &[("apt install", ROOT), ("systemctl", ROOT)], ..PLAIN },
    Page { name: "reference/configuration", before: INSTALLED, stands_for: &[("/etc/weft", "etc")], ..PLAIN },
];
