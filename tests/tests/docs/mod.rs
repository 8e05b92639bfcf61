//! The examples in the documentation and in `--help`, and the packages.

mod debian;
mod examples;
mod help;
