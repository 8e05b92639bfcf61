"""The only error messages that the library depends on. HTTP has no codes for these errors."""

WRITE_WINDOW_EXPIRED = "the write window has expired"
"""Every release keeps this wording. See `proto/src/legacy.rs`."""

EXPIRY_UNSUPPORTED = "unknown header kvd-expiry"
"""Sent only by releases without `Kvd-Expiry`."""

WRITE_WINDOWS_UNSUPPORTED = "unknown header kvd-not-after"
"""Sent only by releases without write windows."""

BATCH_DELETES_UNSUPPORTED = "unknown field `delete`"
"""Sent only by releases without deletes in a batch."""
