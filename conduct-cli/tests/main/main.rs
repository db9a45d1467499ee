//! The programs as people run them: real processes, real files, real images.
#![cfg(unix)]

mod compose;
mod defaults;
mod flags;
mod images;
mod inputs;
mod outputs;
mod pipes;
mod shazar;
mod sources;
mod talks;
mod validation;
mod world;
