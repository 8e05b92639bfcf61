//! Attaches a [`NodePage`] to a `GetCluster` or `WatchCluster` call.
//!
//! The page is sent as call metadata, which is where released nodes and clients expect it.

use crate::rpc::{Request, Rpc};
use crate::v1::{ClusterView, GetClusterRequest, NodePage};
use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::codec::EncodeBuf;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The name of the metadata entry that holds the encoded page.
pub const METADATA_KEY: &str = "kvd-node-page-bin";

/// Adds `page` to the metadata of a call.
pub fn attach(page: &NodePage, metadata: &mut MetadataMap) {
    metadata.insert_bin(METADATA_KEY, MetadataValue::from_bytes(&page.encode_to_vec()));
}

/// Returns the page in the metadata of a call, if there is one.
///
/// # Errors
///
/// Returns a description of the problem if the entry is malformed.
pub fn extract(metadata: &MetadataMap) -> Result<Option<NodePage>, String> {
    let Some(value) = metadata.get_bin(METADATA_KEY) else { return Ok(None) };
    let page = value.to_bytes().ok().and_then(|bytes| NodePage::decode(bytes).ok());
    page.map(Some).ok_or_else(|| format!("{METADATA_KEY} must contain an encoded NodePage message"))
}

/// A `GetCluster` request for one page of nodes.
#[derive(Clone, Debug)]
pub struct GetClusterPage(pub GetClusterRequest, pub NodePage);

impl Request for GetClusterPage {
    fn path(&self) -> &'static str {
        self.0.path()
    }

    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.0.encode_into(buffer)
    }

    fn add_metadata(&self, metadata: &mut MetadataMap) {
        attach(&self.1, metadata);
    }
}

impl Rpc for GetClusterPage {
    type Reply = ClusterView;

    fn decode_reply(encoded: Bytes) -> Result<ClusterView, Status> {
        GetClusterRequest::decode_reply(encoded)
    }
}
