//! Requests that the tests of cluster changes have in common.

use crate::simulation::Simulation;
use proto::client::Client;
use proto::v1::{
    ApplyPlanRequest, Change, ClusterView, DeleteRequest, GetClusterRequest, GetRequest,
    MakePlanRequest, NewMember, OnlyIf, Op, OpState, OpsRequest, Plan, PutRequest, ReplaceNode,
    change,
};
use std::time::Duration;
use tests::{eventually, time};
use tonic::Status;

pub(in crate::simulation) fn wrap(change: change::Change) -> Change {
    Change { change: Some(change) }
}

/// Returns a change that replaces the live node n3.
pub(in crate::simulation) fn replace_n3(with: NewMember) -> Change {
    wrap(change::Change::Replace(ReplaceNode { node: "n3".into(), with: Some(with), dead: false }))
}

pub(in crate::simulation) async fn plan_and_apply(
    client: Client,
    changes: Vec<Change>,
    force: &[&str],
) -> Result<Op, Status> {
    let Plan { changes, digest, .. } = client
        .admin()
        .make_plan(MakePlanRequest { changes, bytes_per_second: None })
        .await?
        .into_inner();
    let force = force.iter().map(|it| (*it).to_owned()).collect();
    let request = ApplyPlanRequest { changes, digest, force, ..Default::default() };
    Ok(client.admin().apply_plan(request).await?.into_inner())
}

impl Simulation {
    /// Plans and applies a topology change, and returns the ID of the operation.
    pub(crate) fn apply(&self, changes: Vec<Change>, force: &[&str]) -> Result<String, Status> {
        self.apply_via(0, changes, force).map(|op| op.id)
    }

    pub(in crate::simulation) fn apply_via(
        &self,
        via: usize,
        changes: Vec<Change>,
        force: &[&str],
    ) -> Result<Op, Status> {
        self.block_on(plan_and_apply(self.client(via), changes, force))
    }

    /// Applies a change, and returns the virtual time that it took to complete.
    pub(in crate::simulation) fn complete(&self, change: Change) -> Duration {
        let started = time::now();
        let id = self.apply(vec![change], &["data-loss"]).unwrap();
        self.wait_for_op(0, &id, OpState::Done);
        time::now() - started
    }

    pub(in crate::simulation) fn list_ops(&self, via: usize) -> Vec<Op> {
        self.block_on(self.client(via).admin().ops(OpsRequest::default())).unwrap().into_inner().ops
    }

    pub(in crate::simulation) fn wait_for_op(&self, via: usize, id: &str, state: OpState) -> Op {
        eventually(&format!("{id} to be {state:?}"), || {
            self.list_ops(via)
                .into_iter()
                .find(|op| op.id == id && op.state() == state && !op.provisional)
        })
    }

    pub(in crate::simulation) fn plan_warnings(&self, change: Change) -> Vec<String> {
        let request = MakePlanRequest { changes: vec![change], bytes_per_second: None };
        self.block_on(self.client(0).admin().make_plan(request)).unwrap().into_inner().warnings
    }

    pub(in crate::simulation) fn view(&self, via: usize) -> ClusterView {
        self.block_on(self.client(via).admin().get_cluster(GetClusterRequest::default()))
            .unwrap()
            .into_inner()
    }

    /// Crashes a node, and waits until its partitions have moved to other nodes.
    pub(in crate::simulation) fn crash_until_out(&mut self, index: usize) {
        self.crash(index);
        self.configure(proto::v1::ClusterSettings {
            out_after_ms: Some(10_000),
            ..Default::default()
        });
        eventually("the node to be out", || {
            self.node(0).cluster().unwrap().history.layouts()[0].awaited_members().next()
        });
        self.wait_until_settled();
    }

    /// Isolates `group`, and waits until both sides have noticed.
    pub(in crate::simulation) fn split(&self, group: &[usize]) {
        self.isolate(group);
        let inside = Vec::from_iter(group.iter().map(|index| self.node(*index).uid));
        self.wait_for_all_nodes("the partition to be detected", |node, _| {
            node.cluster().iter().flat_map(|it| it.peers.values()).all(|peer| {
                inside.contains(&peer.uid) == inside.contains(&node.uid) || !peer.is_usable()
            })
        });
    }

    pub(in crate::simulation) fn put(
        &self,
        via: usize,
        keyspace: &str,
        key: &str,
        w: Option<u32>,
    ) -> Result<(), Status> {
        let (keyspace, key) = (keyspace.into(), key.to_owned().into());
        let put = PutRequest { keyspace, key, value: "value".into(), w, ..Default::default() };
        self.block_on(self.client(via).kv().put(put)).map(drop)
    }

    /// Acquires a lock, which is a put that fails if the key exists.
    pub(in crate::simulation) fn acquire(
        &self,
        via: usize,
        keyspace: &str,
        key: &str,
    ) -> Result<(), Status> {
        let put = PutRequest {
            keyspace: keyspace.into(),
            key: key.to_owned().into(),
            value: "holder".into(),
            only_if: OnlyIf::Absent.into(),
            ..Default::default()
        };
        self.block_on(self.client(via).kv().put(put)).map(drop)
    }

    pub(in crate::simulation) fn delete(
        &self,
        via: usize,
        keyspace: &str,
        key: &str,
    ) -> Result<(), Status> {
        let (keyspace, key) = (keyspace.into(), key.to_owned().into());
        let delete = DeleteRequest { keyspace, key, ..Default::default() };
        self.block_on(self.client(via).kv().delete(delete)).map(drop)
    }

    pub(in crate::simulation) fn exists(
        &self,
        via: usize,
        keyspace: &str,
        key: &str,
        r: Option<u32>,
    ) -> Result<bool, Status> {
        let get = GetRequest {
            keyspace: keyspace.into(),
            key: key.to_owned().into(),
            r,
            ..Default::default()
        };
        Ok(!self.block_on(self.client(via).kv().get(get))?.into_inner().siblings.is_empty())
    }

    /// Writes some keys to all three replicas, and returns them.
    pub(in crate::simulation) fn fill(&self, keyspace: &str) -> Vec<String> {
        let keys = Vec::from_iter((0..40).map(|number| format!("key{number}")));
        keys.iter().for_each(|key| self.put(0, keyspace, key, None).unwrap());
        self.wait_for_copies(keyspace, &keys);
        keys
    }

    /// Waits until exactly three running nodes store each key.
    pub(in crate::simulation) fn wait_for_copies(&self, keyspace: &str, keys: &[String]) {
        eventually("three copies of each key", || {
            keys.iter()
                .all(|key| self.count_copies(&self.stored_key(keyspace, key)) == 3)
                .then_some(())
        });
    }
}
