//! The console for the browser. Its files are in the folder `console` of this crate.

pub(crate) mod overview;
pub(crate) mod page;
