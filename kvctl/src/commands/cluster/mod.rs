//! Read-only commands that inspect the cluster.

pub(super) mod check;
pub(super) mod clients;
pub(crate) mod conditions;
pub(super) mod debug;
mod differences;
pub(super) mod doctor;
pub(super) mod events;
pub(super) mod export;
pub(super) mod fresh_view;
pub(super) mod history;
pub(super) mod hot;
pub(super) mod incidents;
pub(super) mod lag;
pub(super) mod locate;
pub(super) mod node_json;
pub(super) mod nodes;
pub(super) mod op_calls;
pub(super) mod op_view;
mod owners;
mod recorded;
pub(super) mod regions;
pub(super) mod ring;
mod ring_svg;
pub(super) mod safety;
pub(super) mod status;
mod summary;
pub(super) mod views;
