//! The settings parser of `conductd`. It is a library so that embedded nodes get the same defaults.

pub mod settings;
