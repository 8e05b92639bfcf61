//! Tests of the documentation examples, the `--help` examples and the packaging.

mod containers;
mod debian;
mod examples;
mod help;
