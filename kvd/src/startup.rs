//! Answers health probes while a node cannot serve requests yet, so that a supervisor does not restart
//! it in the middle of a migration or a rebuild.

use crate::config::Config;
use anyhow::bail;
use futures_util::future::{Either, join_all, ready};
use http::{Request, Response};
use kvd_core::membership::feature::Level;
use kvd_net::errors::Failure;
use kvd_net::listener::browser::BrowserPolicy;
use kvd_net::listener::protocol::Protocol;
use kvd_net::listener::serve::Server;
use kvd_net::listener::session::Session;
use kvd_net::listener::{AcceptedConnections, ConnectionSource, Listener, MemberLookup};
use kvd_net::tls::Tls;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{ServiceExt, service_fn};

const HEALTH_SERVICE_PATH: &str = "/grpc.health.v1.Health/";

/// The ports of a node that has not opened its store.
pub(crate) struct StartupPorts<'a> {
    pub(crate) config: &'a Config,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) main: &'a TcpListener,
    pub(crate) metrics: Option<&'a TcpListener>,
}

impl StartupPorts<'_> {
    /// Passes liveness probes, and fails all other requests with `rejection`, except those from peers
    /// if there are `peer_routes`. Once the future is dropped, connections stay in the sockets' backlog.
    pub(crate) async fn serve(
        &self,
        rejection: fn() -> Failure,
        peer_routes: Option<Routes>,
    ) -> anyhow::Result<Infallible> {
        let health = Routes::new(crate::health::build_startup_service().await);
        let serve = |port, tls, peer_routes| {
            serve_port(self.config, port, tls, rejection, health.clone(), peer_routes)
        };
        let mut servers = vec![serve(self.main, self.tls.clone(), peer_routes)?];
        servers.extend(self.metrics.map(|port| serve(port, None, None)).transpose()?);
        join_all(servers).await;
        bail!("stopped listening during startup")
    }
}

fn serve_port(
    config: &Config,
    listener: &TcpListener,
    tls: Option<Arc<Tls>>,
    rejection: fn() -> Failure,
    health: Routes,
    peer_routes: Option<Routes>,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let socket = TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
    let browsers = Arc::new(BrowserPolicy {
        origins: config.allowed_origins.clone().unwrap_or_default(),
        hosts: config.allowed_hosts.clone().unwrap_or_default(),
        advertised: config.advertise.clone().map(|address| address.0).unwrap_or_default(),
        is_tls: tls.is_some(),
    });
    let handler = service_fn(move |request: Request<Body>| {
        let protocol = Protocol::from_request(&request);
        let is_peer = request.extensions().get::<Arc<Session>>().is_some_and(|it| it.may_be_node());
        match &peer_routes {
            Some(routes) if is_peer && protocol.is_from_peer(&request) => {
                Either::Left(routes.clone().oneshot(request))
            }
            _ if request.uri().path().starts_with(HEALTH_SERVICE_PATH) => {
                Either::Left(health.clone().oneshot(request))
            }
            _ if request.uri().path() == "/healthz" => {
                Either::Right(ready(Ok(Response::new(Body::new("ok\n".to_owned())))))
            }
            _ => Either::Right(ready(Ok(protocol.error_response(&rejection())))),
        }
    });
    let server = Server {
        handler,
        browsers,
        active_level: Arc::new(|| Level::OLDEST.0),
        avoid_percent: Arc::new(|| 0),
        connection_age: config.limits().age,
        stop: Default::default(),
    };
    let acceptor = Listener::new(tls, config.limits(), Arc::new(NoMembers), Arc::default());
    let AcceptedConnections { nodes, clients, .. } =
        acceptor.start(ConnectionSource::Socket(socket), Handle::current());
    Ok(async move {
        let _closes_connections = server.stop.clone().drop_guard();
        server.run(ReceiverStream::new(nodes).merge(ReceiverStream::new(clients))).await;
    })
}

struct NoMembers;

impl MemberLookup for NoMembers {
    fn is_member(&self, _: IpAddr) -> bool {
        false
    }
}
