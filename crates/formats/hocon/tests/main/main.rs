//! The rules of the language, error messages, limits, and the values of real files.

mod corpus;
mod documents;
mod errors;
mod hostile;
mod properties;
mod rendering;
mod rules;
