//! Classifies the errors that stop a node. A supervisor restarts a node after a failure, but not
//! after a configuration error, because the node would fail again until an operator intervenes.

use crate::config::ConfigError;
use crate::migration::MigrationRefused;
use kvd_net::access::AccessError;
use kvd_net::errors::Failure;
use kvd_storage::OpenError;
use kvd_storage::identity::DirectoryError;
use proto::tls::TlsError;
use std::io::{self, ErrorKind};

/// The exit code for an error that a restart may resolve.
pub(crate) const FAILURE: u8 = 1;

/// The exit code for invalid flags, an invalid configuration, an unusable file that it names, or a damaged
/// shard that cannot be rebuilt safely.
pub(crate) const CONFIGURATION: u8 = 2;

/// The rejection of a process that runs on a copy of another node's data directory.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}; {}; {}", .0.what, .0.why, .0.state, .0.advice)]
pub(crate) struct DuplicateNode(pub(crate) Failure);

/// Damage that a running node has found. The next start rebuilds the damaged file.
#[derive(Debug, thiserror::Error)]
#[error("storage stopped: {0}; the node rebuilds the file when it restarts")]
pub(crate) struct DamageFound(pub(crate) String);

/// Returns the exit code for an error that prevented a node from starting or that stopped it.
pub(crate) fn classify(error: &anyhow::Error) -> u8 {
    let is_configuration = |cause: &(dyn std::error::Error + 'static)| {
        cause.is::<ConfigError>()
            || cause.is::<DuplicateNode>()
            || cause.is::<MigrationRefused>()
            || cause.is::<TlsError>()
            || cause.is::<AccessError>()
            || matches!(cause.downcast_ref(), Some(DirectoryError::NotDataDirectory(..)))
            || matches!(cause.downcast_ref(), Some(OpenError::Damaged(_)))
            || cause.downcast_ref().is_some_and(is_unusable_path_or_port)
    };
    if error.chain().any(is_configuration) { CONFIGURATION } else { FAILURE }
}

/// Returns whether an I/O error shows that the node may not use its data directory or its port. An
/// address that is in use or not assigned yet does not qualify, because that is often temporary
/// during a boot or a restart.
fn is_unusable_path_or_port(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::NotADirectory
            | ErrorKind::AlreadyExists
            | ErrorKind::ReadOnlyFilesystem
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_persistent_io_errors_are_configuration_errors() {
        let code = |kind| classify(&anyhow::Error::from(io::Error::from(kind)).context("startup"));
        assert_eq!(code(ErrorKind::PermissionDenied), CONFIGURATION);
        assert_eq!(code(ErrorKind::ReadOnlyFilesystem), CONFIGURATION);
        for kind in [ErrorKind::AddrInUse, ErrorKind::AddrNotAvailable, ErrorKind::StorageFull] {
            assert_eq!(code(kind), FAILURE, "{kind}");
        }
    }
}
