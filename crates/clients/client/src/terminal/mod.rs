//! Terminal output and error reporting, shared by `conduct`, `bndl`, `shazar` and `sandbox`.

mod errors;
mod output;

pub use errors::{Exit, Failure, OrFail, sanitize};
pub use output::{
    Captured, Output, Progress, Table, binary_size, capture, decimal_size, format_seconds,
    is_stdout_terminal, pluralize, run,
};
