//! The columns that nodes can be sorted and filtered by.

use super::{Millis, Node};
use std::cmp::Ordering;

/// A sortable column of the node table, identified by its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortColumn {
    Name,
    Zone,
    Lag,
    Gets,
    Puts,
    GetP99,
    PutP99,
    Failures,
    Disk,
    Share,
    Checked,
    RoundTrip,
    Data,
    Keys,
    Cpu,
    Memory,
    DiskLatency,
}

impl SortColumn {
    /// All sort columns, in the order that the `s` key cycles through them.
    pub const ALL: [Self; 17] = [
        Self::Name,
        Self::Zone,
        Self::Lag,
        Self::Gets,
        Self::Puts,
        Self::GetP99,
        Self::PutP99,
        Self::Failures,
        Self::Disk,
        Self::Share,
        Self::Checked,
        Self::RoundTrip,
        Self::Data,
        Self::Keys,
        Self::Cpu,
        Self::Memory,
        Self::DiskLatency,
    ];

    /// Returns the column header.
    pub fn header(self) -> &'static str {
        match self {
            Self::Name => "node",
            Self::Zone => "zone",
            Self::Lag => "lag",
            Self::Gets => "get/s",
            Self::Puts => "put/s",
            Self::GetP99 => "p99get",
            Self::PutP99 => "p99put",
            Self::Failures => "fail/s",
            Self::Disk => "disk",
            Self::Share => "share",
            Self::Checked => "checked",
            Self::RoundTrip => "rtt",
            Self::Data => "data",
            Self::Keys => "records",
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::DiskLatency => "fsync",
        }
    }

    /// Returns the sort column with the given header, if any.
    pub fn from_header(header: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|sort| sort.header() == header.trim())
    }

    /// Compares two nodes by this column. Text columns sort in ascending order. Numeric columns
    /// sort in descending order, with unknown values last.
    pub fn compare(self, a: &Node, b: &Node, now: Millis) -> Ordering {
        match self {
            Self::Name => Ordering::Equal, // The caller breaks ties by name.
            Self::Zone => (&a.view.region, &a.view.zone).cmp(&(&b.view.region, &b.view.zone)),
            Self::Lag => b.lag().rank(now).cmp(&a.lag().rank(now)),
            _ => {
                let value =
                    |node: &Node| self.numeric_value(node, now).unwrap_or(f64::NEG_INFINITY);
                value(b).total_cmp(&value(a))
            }
        }
    }

    fn numeric_value(self, node: &Node, now: Millis) -> Option<f64> {
        let load = node.load.as_ref();
        let stats = node.view.stats.as_ref();
        match self {
            Self::Name | Self::Zone | Self::Lag => None,
            Self::Gets => load.map(|load| load.rates.gets),
            Self::Puts => load.map(|load| load.rates.puts),
            Self::GetP99 => load.and_then(|load| load.get_p99()).map(|micros| micros as f64),
            Self::PutP99 => load.and_then(|load| load.put_p99()).map(|micros| micros as f64),
            Self::Failures => load.map(|load| load.rates.failures),
            Self::Disk => node.disk_used_ratio(),
            Self::Share => Some(node.ownership().share_ratio),
            Self::Checked => node.last_verified_at().map(|at| now.saturating_sub(at) as f64),
            Self::RoundTrip => Some(node.view.latency_us as f64),
            Self::Data => stats.map(|stats| stats.data_bytes as f64),
            Self::Keys => stats.map(|stats| stats.keys as f64),
            Self::Cpu => node.cpu_ratio().map(|used| used * 100.0),
            Self::Memory => node.memory_bytes().map(|bytes| bytes as f64),
            Self::DiskLatency => node.disk_latency_us(),
        }
    }
}

impl Node {
    /// Returns whether any requests coordinated by this node are failing.
    pub fn is_failing(&self) -> bool {
        self.load.as_ref().is_some_and(|load| load.rates.failures > 0.0)
    }

    /// Returns the text that filters are matched against.
    pub fn search_text(&self) -> String {
        let seen = &self.view;
        let state = match self.state() {
            proto::v1::NodeState::Up => "up",
            proto::v1::NodeState::Down => "down",
            proto::v1::NodeState::Suspect => "suspect",
            _ => "unknown",
        };
        let membership = match self.membership() {
            proto::v1::Membership::Joining => " joining",
            proto::v1::Membership::Leaving => " leaving",
            _ => "",
        };
        let (name, zone, address, version) = (&seen.name, &seen.zone, &seen.address, &seen.version);
        format!(
            "node:{name} zone:{zone} state:{state}{membership} addr:{address} kvd:{version} region:{}",
            seen.region
        )
    }

    /// Returns the value of the named numeric field, for use in filter comparisons. Durations are
    /// in seconds and ratios are in percent.
    pub fn numeric_field(&self, name: &str, now: Millis) -> Option<f64> {
        match name {
            "lag" => self.lag().age(now).map(|age| age as f64 / 1000.0),
            "checked" => SortColumn::Checked.numeric_value(self, now).map(|age| age / 1000.0),
            "share" => Some(self.ownership().share_ratio * 100.0),
            "dev" => self.share_deviation().map(|by| by * 100.0),
            "disk" => self.disk_used_ratio().map(|used| used * 100.0),
            "get" => SortColumn::Gets.numeric_value(self, now),
            "put" => SortColumn::Puts.numeric_value(self, now),
            "fail" => SortColumn::Failures.numeric_value(self, now),
            // Like all durations, latencies are compared in seconds.
            "p99get" => SortColumn::GetP99.numeric_value(self, now).map(|micros| micros / 1e6),
            "p99put" => SortColumn::PutP99.numeric_value(self, now).map(|micros| micros / 1e6),
            "rtt" => SortColumn::RoundTrip.numeric_value(self, now).map(|micros| micros / 1e6),
            "fsync" => self.disk_latency_us().map(|micros| micros / 1e6),
            name => SortColumn::from_header(name).and_then(|sort| sort.numeric_value(self, now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sort_column_is_found_by_its_header() {
        for sort in SortColumn::ALL {
            assert_eq!(SortColumn::from_header(sort.header()), Some(sort));
        }
        assert_eq!(
            SortColumn::from_header("disk  "),
            Some(SortColumn::Disk),
            "headers may be padded"
        );
        assert_eq!(SortColumn::from_header("state"), None);
    }
}
