//! The names of an instance's rotated log files.

/// Maximum number of log files per instance, including the current one.
pub(crate) const FILES_MAX: u32 = 5;

pub(crate) fn file_name(number: u32) -> String {
    match number {
        0 => "output.log".to_owned(),
        _ => format!("output.log.{number}"),
    }
}
