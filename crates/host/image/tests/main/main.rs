//! Whole images: written by hand for rare cases, and by real tools.
#![cfg(unix)]

mod layouts;
mod real;
mod workshop;
