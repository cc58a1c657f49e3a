//! Test setup for the page on retries and outlier ejection.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
    name: "services/retries",
    placeholders: &[("Get", "Greet"), ("shop.Cart", "weft.demo.v1.Greeter")],
    ..PLAIN
}];
