//! A client's write: how it arrived, the request itself, and its validated form.

mod arrival;
mod request;
mod validated;

pub(crate) use arrival::{Arrival, ForwardAttempt, Origin, Precedence};
pub(crate) use request::{ClientWrite, WriteFields};
pub(crate) use validated::{ValidatedWrite, describe_availability};
