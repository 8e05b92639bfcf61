//! The node's network boundary: accepting connections, authorizing callers and reporting errors.
//!
//! | Module | Contents |
//! |---|---|
//! | [`listener`] | The listening port, its limits and admission control |
//! | [`tls`] | The node's certificates |
//! | [`access`] | Access control and the audit log |
//! | [`errors`] | Every error that a client can receive |
//! | [`stats`] | Statistics about client requests |
//! | [`spans`] | OpenTelemetry spans |

pub mod access;
pub mod errors;
pub mod listener;
pub mod spans;
pub mod stats;
pub mod tls;
