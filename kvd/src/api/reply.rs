//! Replies, and errors as they travel.

use kvd_net::errors::Failure;
use kvd_net::listener::memory::AnswerBytes;
use prost::Message;
use tonic::{Response, Status};

/// A reply, or the status with the typed detail inside.
pub(super) fn respond<T>(outcome: Result<T, Failure>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(|failure| proto::error::status(&failure))
}

/// The same of what changed nothing: it may be large, and is refused where there is no memory for it.
pub(super) fn respond_to_read<T: Message>(
    outcome: Result<T, Failure>,
) -> Result<Response<T>, Status> {
    let mut response = respond(outcome)?;
    let bytes = AnswerBytes(response.get_ref().encoded_len());
    response.extensions_mut().insert(bytes);
    Ok(response)
}
