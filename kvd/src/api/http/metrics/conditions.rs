//! The gauge of active health conditions.

use super::{EncodeResult, MetricWriter};
use kvd_conditions::{Kind, level_name};
use proto::v1::{ClusterView, Condition};

/// Writes one series for each active condition. Inactive kinds have no series, because a large cluster
/// would otherwise export hundreds of thousands of zeros.
pub(super) fn encode(writer: &mut MetricWriter<'_>, view: &ClusterView) -> EncodeResult {
    let own = view.nodes.iter().filter(|node| node.name == view.viewpoint);
    let is_local = |condition: &Condition| {
        view.nodes.is_empty() || own.clone().any(|node| node.conditions.contains(&condition.code))
    };
    let conditions = view.health.iter().flat_map(|health| &health.conditions);
    let series = conditions.filter_map(|condition| {
        let definition = Kind::from_code(&condition.code)?.definition();
        let labels = [
            ("code", definition.code),
            ("level", level_name(definition.level)),
            ("urgency", definition.alert.urgency()),
            ("local", if is_local(condition) { "true" } else { "false" }),
        ];
        Some((labels, f64::from(condition.subject_count.max(1))))
    });
    let help = "Number of subjects of each active condition, as seen by this node";
    writer.write_gauges("kvd_condition", help, series)
}
