//! Test setup for the page on traffic management.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
    name: "services/traffic-management",
    placeholders: &[("10.0.0.7:8080", "$SERVER"), ("10.0.0.8:8080", "localhost:${SERVER##*:}")],
    after: r#"weft service describe shop.Cart > described
grep -q 'split: 90% to version=v1; 10% to version=v2' described
grep -q 'header routes: x-canary=yes to version=v2' described
weft service configure shop.Cart --force --add-idempotent shop.Cart/Get --prefer-zone
weft service mirror shop.Cart version=v3 --percent 5 --force
weft service fault shop.Cart --delay 2s --abort-percent 5 --for 10m > described
grep -q 'mirror: 5% of idempotent calls to version=v3' described
grep -q 'fault: delay 100% by 2s, abort 5%, expires in 10m' described
weft service delete shop.Cart --force
if weft service describe shop.Cart; then exit 1; fi"#,
    ..PLAIN
}];
