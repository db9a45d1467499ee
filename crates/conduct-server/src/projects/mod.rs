//! Projects: what one Compose file describes.

pub(crate) mod client_program;
