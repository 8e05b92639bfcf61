//! Tests of the reports for operators.

mod conditions;
mod crash_loops;
mod reports;
mod safety;
mod sickness;
