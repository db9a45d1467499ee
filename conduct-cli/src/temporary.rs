//! Temporary files and directories, which are deleted when they are dropped.

use tempfile::{NamedTempFile, TempDir};

use crate::{Exit, Failure, OrFail as _};

pub(crate) fn file() -> Result<NamedTempFile, Failure> {
    NamedTempFile::new().or_fail(Exit::Failed, "could not create a temporary file")
}

pub(crate) fn directory() -> Result<TempDir, Failure> {
    tempfile::tempdir().or_fail(Exit::Failed, "could not create a temporary directory")
}
