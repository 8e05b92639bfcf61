//! The partitions in which requests fail. Live replica counts cannot identify them, because the
//! counts cover only the `default` keyspace and add up regions that have separate quorums.

use super::Cluster;

impl Cluster {
    /// Returns whether the connected node reports that some requests fail in `partition`.
    pub fn is_partition_failing(&self, partition: usize) -> bool {
        is_set(&self.view.failing_partitions, partition)
    }

    /// Returns a test for the partitions in which requests to `keyspace` fail. If the connected node
    /// does not identify them, it matches those in which any keyspace fails.
    pub fn failures_of(&self, keyspace: &str) -> impl Fn(usize) -> bool {
        let mut failing =
            self.view.keyspaces.iter().filter(|it| it.gets_fail > 0 || it.puts_fail > 0);
        let view =
            failing.find(|view| view.keyspace.as_ref().is_some_and(|it| it.name == keyspace));
        let bitmap = match view.map(|view| &view.failing_partitions[..]) {
            Some([]) => &self.view.failing_partitions,
            own => own.unwrap_or_default(),
        };
        move |partition| is_set(bitmap, partition)
    }

    pub fn failing_partition_count(&self) -> usize {
        self.view.failing_partitions.iter().map(|byte| byte.count_ones() as usize).sum()
    }

    /// Returns whether a keyspace has failing partitions that the connected node does not
    /// identify. An older kvd reports only their number.
    pub fn has_unlocated_failures(&self) -> bool {
        self.view.failing_partitions.is_empty()
            && self.view.keyspaces.iter().any(|it| it.gets_fail > 0 || it.puts_fail > 0)
    }
}

fn is_set(bitmap: &[u8], partition: usize) -> bool {
    bitmap.get(partition / 8).is_some_and(|byte| (byte >> (partition % 8)) & 1 == 1)
}
