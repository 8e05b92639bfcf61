//! The names of a condition's properties in JSON, metrics and the manual.

use proto::v1::{Level, RemedyAction, StopEffect, SubjectKind};

pub fn level_name(level: Level) -> &'static str {
    match level {
        Level::Ok => "notice",
        Level::Unspecified => "unknown",
        Level::Degraded => "degraded",
        Level::Critical => "critical",
    }
}

pub fn subject_kind_name(kind: SubjectKind) -> &'static str {
    match kind {
        SubjectKind::Unspecified => "cluster",
        SubjectKind::Node => "node",
        SubjectKind::Keyspace => "keyspace",
        SubjectKind::Region => "region",
    }
}

pub fn stop_effect_name(effect: StopEffect) -> &'static str {
    match effect {
        StopEffect::Unspecified => "none",
        StopEffect::WeakensQuorums => "weakens_quorums",
        StopEffect::CountsAsStopped => "counts_as_stopped",
        StopEffect::KeepRunning => "keep_running",
    }
}

pub fn action_name(action: RemedyAction) -> String {
    action.as_str_name().trim_start_matches("REMEDY_ACTION_").to_lowercase()
}
