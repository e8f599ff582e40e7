//! Internal limits that the simulation can make tiny, so that its small clusters reach them.

use std::panic::Location;

/// The simulation's choice of the limits that are tiny, by the place where each is declared. It must not change during a run, because
/// replicas would diverge.
#[cfg(feature = "sim")]
pub static IS_TINY: std::sync::OnceLock<fn(&Location<'_>) -> bool> = std::sync::OnceLock::new();

/// A limit on a size or a count whose value no client can depend on.
#[derive(Clone, Copy, Debug)]
pub struct Limit<T> {
    usual: T,
    #[cfg_attr(not(feature = "sim"), expect(dead_code))]
    tiny: (T, &'static Location<'static>),
}

impl<T: Copy> Limit<T> {
    /// Declares a limit. With `tiny`, the broker may be slow, but must keep every guarantee.
    #[track_caller]
    pub const fn new(usual: T, tiny: T) -> Self {
        let tiny = (tiny, Location::caller());
        Self { usual, tiny }
    }

    /// Returns its value outside the simulation, for a constant that follows from it.
    pub const fn usual(self) -> T {
        self.usual
    }

    /// Returns its value. Outside the simulation, that is a constant.
    #[inline]
    pub fn get(self) -> T {
        #[cfg(feature = "sim")]
        if IS_TINY.get().is_some_and(|is_tiny| is_tiny(self.tiny.1)) {
            return self.tiny.0;
        }
        self.usual
    }
}
