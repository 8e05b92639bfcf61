//! The dashboard's full-screen views and overlays, and the panels that are built from their
//! components.

mod compact;
pub(super) mod dialog;
pub(super) mod help;
mod holdings;
pub(super) mod keyspaces;
pub(super) mod lag;
pub(super) mod log;
pub(super) mod moves;
pub(super) mod node;
pub(super) mod nodes;
pub(super) mod output;
pub(super) mod overview;
pub(super) mod regions;
pub(super) mod requests;
pub(super) mod ring;
mod share_table;
pub(super) mod traffic;
pub(super) mod unrecorded;
