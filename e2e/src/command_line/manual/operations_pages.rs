//! Test setup for the pages on services, deployment, security and operations.

use super::Page;

pub(super) const PAGES: &[Page] = &[];
