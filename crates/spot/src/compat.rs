//! Aliases that keep released paths working.

/// The former name of [`crate::hypergeometric`].
#[doc(hidden)]
pub mod chance {
    pub use crate::hypergeometric::Chances;
}

/// The former name of [`crate::cost::corrected_rules`], exported as `cost::corrected`.
#[doc(hidden)]
pub mod corrected {
    pub use crate::cost::corrected_rules::{LINK_SHARE, SLOWED};
}

/// The former module of [`crate::pipeline::Cut`], exported as `pipeline::cut`.
#[doc(hidden)]
pub mod cut {
    pub use crate::pipeline::Cut;
}

/// The former module of [`crate::pipeline::fit()`], exported as `pipeline::fit`.
#[doc(hidden)]
pub mod fit {
    pub use crate::pipeline::calibration::{Fit, Measured, fit};
}
