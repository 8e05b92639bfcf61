//! The gRPC reflection services. They are built on first use, because decoding the descriptors takes
//! time and memory, and most nodes never receive a reflection request.

use http::Request;
use std::convert::Infallible;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_reflection::pb::{v1, v1alpha};
use tower::Service;

static ROUTES: LazyLock<Routes> = LazyLock::new(|| {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the descriptors are generated at build time";
    Routes::new(builder().build_v1().expect(valid))
        .add_service(builder().build_v1alpha().expect(valid))
});

/// Serves version `v1` or `v1alpha` of the reflection API. Many tools support only `v1alpha`.
#[derive(Clone)]
pub struct ReflectionService<const IS_ALPHA: bool>;

impl<const IS_ALPHA: bool> NamedService for ReflectionService<IS_ALPHA> {
    const NAME: &str = match IS_ALPHA {
        true => v1alpha::server_reflection_server::SERVICE_NAME,
        false => v1::server_reflection_server::SERVICE_NAME,
    };
}

impl<const IS_ALPHA: bool> Service<Request<Body>> for ReflectionService<IS_ALPHA> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = <Routes as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Routes::clone(&ROUTES).call(request)
    }
}
