//! Converts handler results to gRPC responses and statuses.

use kvd_net::errors::Failure;
use kvd_net::listener::memory::ResponseBytes;
use prost::Message;
use tonic::{Response, Status};

/// Converts a result to a gRPC response, or to a status that carries the typed error detail.
pub(super) fn respond<T>(outcome: Result<T, Failure>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(|failure| proto::error::status(&failure))
}

/// Converts the result of a read-only request to a gRPC response, like [`respond`]. Also charges
/// the reply to the client memory budget, and rejects the request if the reply would exceed the
/// budget.
pub(super) fn respond_to_read<T: Message>(
    outcome: Result<T, Failure>,
) -> Result<Response<T>, Status> {
    let mut response = respond(outcome)?;
    let bytes = ResponseBytes(response.get_ref().encoded_len());
    response.extensions_mut().insert(bytes);
    Ok(response)
}
