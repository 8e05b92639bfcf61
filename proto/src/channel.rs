//! A gRPC channel that recognizes the error pages of HTTP proxies.
//!
//! tonic decodes a response body as gRPC messages whatever the HTTP status is, and would report an
//! error page as a corrupt message.

use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::util::MapResponse;

/// The metadata entry that marks a status for [`is_gateway_failure`].
const GATEWAY_HEADER: &str = "kvd-gateway-status";

/// A connection to a node or a proxy.
pub type Channel = MapResponse<tonic::transport::Channel, fn(Response<Body>) -> Response<Body>>;

pub(crate) fn wrap(channel: tonic::transport::Channel) -> Channel {
    MapResponse::new(channel, replace_error_page)
}

/// Returns whether a proxy reported that it got no response from a node. The node may still have
/// received the request.
pub fn is_gateway_failure(status: &Status) -> bool {
    status.metadata().contains_key(GATEWAY_HEADER)
}

fn replace_error_page(response: Response<Body>) -> Response<Body> {
    match response.status() {
        StatusCode::OK => response,
        _ if response.headers().contains_key(Status::GRPC_STATUS) => response,
        code @ (StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT) => {
            let mut metadata = MetadataMap::new();
            metadata.insert(GATEWAY_HEADER, code.as_u16().into());
            let message = format!("a proxy responded with HTTP status {code}");
            Status::with_metadata(Code::Unavailable, message, metadata).into_http()
        }
        // Without a body, tonic maps the HTTP status as the gRPC specification requires.
        _ => response.map(|_| Body::empty()),
    }
}
