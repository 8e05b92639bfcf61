//! Reads what earlier releases have stored: the marker objects next to backups in an S3 bucket.
//!
//! The other old files need no code of their own, because their newer fields are optional: backup
//! manifests, plan files and restart journals. [`crate::counter`] handles the counters of kvd 0.1.0,
//! which dumps and backups also contain.

/// Returns the name of the backup that a marker object declares unfinished or partly deleted, or
/// `None` if the object is not such a marker.
pub(crate) fn parse_s3_marker(name: &str) -> Option<&str> {
    let unfinished = || Some(name.strip_prefix(".unfinished-")?.split_once('_')?.0);
    name.strip_prefix(".deleting-").or_else(unfinished)
}
