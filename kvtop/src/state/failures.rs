//! The partitions in which requests fail. Live replica counts cannot identify them, because the
//! counts cover only the `default` keyspace and add up regions that have separate quorums.

use super::Cluster;

impl Cluster {
    /// Returns whether the connected node reports that some requests fail in `partition`.
    pub fn is_partition_failing(&self, partition: usize) -> bool {
        let byte = self.view.failing_partitions.get(partition / 8);
        byte.is_some_and(|byte| (byte >> (partition % 8)) & 1 == 1)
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
