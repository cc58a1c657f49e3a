//! Boxes the future of a call, which has about 10 KiB, without copying it.

use std::pin::Pin;

/// Like `Box::pin(make())`. That builds the future on the stack before it allocates, and then copies all of it, although most is not
/// initialised yet.
#[inline]
pub fn pin_in_place<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
