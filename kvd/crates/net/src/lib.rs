//! The node's network boundary: accepting connections, authorizing callers and reporting errors.
//!
//! | Module | Contents |
//! |---|---|
//! | [`listener`] | TCP listener, connection limits and admission control |
//! | [`tls`] | TLS certificates |
//! | [`access`] | Access control and the audit log |
//! | [`errors`] | Constructors for client-facing errors |
//! | [`stats`] | Client request statistics |
//! | [`spans`] | OpenTelemetry spans |

pub mod access;
mod digest;
pub mod errors;
pub mod listener;
pub mod spans;
pub mod stats;
pub mod tls;
