//! What `conduct`, `bndl`, `shazar` and `sandbox` have in common: how they print, fail and exit.

mod errors;
mod output;

pub use errors::{Exit, Failure, OrFail};
pub use output::{
    Captured, Output, Progress, Table, binary_size, capture, count, decimal_size,
    is_stdout_terminal, plain, run, seconds,
};
