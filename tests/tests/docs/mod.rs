//! Tests of the documentation examples, the `--help` examples and the Debian packages.

mod debian;
mod examples;
mod help;
