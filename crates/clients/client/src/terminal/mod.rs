//! What `conduct`, `bndl`, `shazar` and `sandbox` have in common: how they print, fail and exit.

mod errors;
mod output;

pub use errors::{Exit, Failure, OrFail};
pub use output::{Output, Progress, Table, binary_size, count, decimal_size, plain, run, seconds};
