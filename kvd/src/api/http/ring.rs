//! `GET /v1/ring`: the part of the layout that a client needs to send requests directly to replicas.

use super::kv::build_bytes_response;
use crate::api::caller::get_credentials;
use http::header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use kvd_cluster::node::Node;
use kvd_cluster::node::wire::region_to_wire;
use kvd_maintenance::admin::view::build_layout_view;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::report_time;
use proto::format::hex;
use proto::v1::{Conflicts, Keyspace, LayoutView, Member, Mode, RegionReplicas, Scope, Table};
use serde_json::{Value, json};
use tonic::body::Body;

/// Response header with the cluster ID. A client compares it with the ID that it expects, because an
/// advertised address can lead to another cluster from the client's network.
const CLUSTER_ID: HeaderName = HeaderName::from_static("kvd-cluster-id");

/// Response header with the region of the responding node. It is absent if no region is named.
const REGION: HeaderName = HeaderName::from_static("kvd-region");

/// Responds with the ring. The document is built only if the client does not already have it.
pub(super) fn handle_ring_request(
    node: &Node,
    request: &Request<Body>,
) -> Result<Response<Body>, Failure> {
    node.security.access.load().check_status_access(get_credentials(request.extensions()))?;
    if request.uri().query().is_some_and(|query| !query.is_empty()) {
        return Err(errors::invalid_argument(
            "unknown query parameter",
            "/v1/ring does not accept query parameters",
        ));
    }
    let cluster = node.cluster()?;
    let (cluster_id, level) = (hex(&cluster.id.to_bytes()), node.features.active_level().0);
    let tag = format!("\"{cluster_id}-{}-{level}\"", hex(&cluster.layout.id().to_bytes()));
    let mut response = Response::new(Body::empty());
    if has_entity_tag(request.headers(), &tag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        let text = node.offload(|| {
            let mut ring = ring_to_json(&build_layout_view(node, &cluster));
            ring["protocol_level"] = json!(level);
            format!("{ring}\n")
        });
        let is_head = request.method() == Method::HEAD;
        response = build_bytes_response(text.into(), "application/json", is_head);
    }
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    report_time(headers);
    let region = region_to_wire(&cluster.region, &cluster.layout);
    for (name, text) in [(ETAG, tag), (CLUSTER_ID, cluster_id), (REGION, region)] {
        if let (false, Ok(value)) = (text.is_empty(), text.parse()) {
            headers.insert(name, value);
        }
    }
    Ok(response)
}

/// Returns whether `If-None-Match` matches `tag`. A compressing proxy turns the tag into a weak one.
fn has_entity_tag(headers: &HeaderMap, tag: &str) -> bool {
    let lines = headers.get_all(IF_NONE_MATCH).into_iter().filter_map(|line| line.to_str().ok());
    let mut tags = lines.flat_map(|line| line.split(',')).map(str::trim);
    tags.any(|it| it == "*" || it.trim_start_matches("W/") == tag)
}

fn ring_to_json(view: &LayoutView) -> Value {
    let node = |it: &Member| json!({ "name": it.name, "address": it.address, "region": it.region });
    let keyspace = |it: &Keyspace| {
        let kind = match (it.mode(), it.conflicts()) {
            (Mode::Linearizable, _) => "linearizable",
            (_, Conflicts::Newest) => "newest",
            _ => "siblings",
        };
        let is_used = |table: &Table| table.n == it.n && table.regions == it.regions;
        let table = view.tables.iter().position(is_used);
        let mut entry =
            json!({ "name": it.name, "kind": kind, "group_by": it.group_by, "table": table });
        if it.mode() == Mode::Strict && it.scope() == Scope::Regional {
            entry["strict_regional"] = json!(true);
        }
        if it.rate_max > 0 {
            entry["rate_max"] = json!(it.rate_max);
        }
        entry
    };
    let region = |it: &RegionReplicas| json!({ "region": it.region, "n": it.n });
    let table = |it: &Table| {
        let regions = Vec::from_iter(it.regions.iter().map(region));
        json!({ "n": it.n, "regions": regions, "slots": it.slots })
    };
    json!({
        "cluster_id": hex(&view.cluster_id),
        "cluster_name": view.cluster_name,
        "version": view.layout.as_ref().map_or(0, |layout| layout.depth),
        "partition_bits": view.partition_bits,
        "nodes": Vec::from_iter(view.members.iter().map(node)),
        "keyspaces": Vec::from_iter(view.keyspaces.iter().map(keyspace)),
        "tables": Vec::from_iter(view.tables.iter().map(table)),
    })
}
