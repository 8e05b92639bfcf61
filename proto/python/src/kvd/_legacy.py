"""The only error messages that the library depends on. HTTP has no codes for these errors."""

import re

WRITE_WINDOW_EXPIRED = "the write window has expired"
"""Every release keeps this wording. See `proto/src/legacy.rs`."""

TTL_TOO_LONG = re.compile(r"the maximum TTL in keyspace \S+ is ([0-9]+)(ms|s|m|h|d)")
"""Every release keeps this wording too."""

KEEP_TTL_UNSUPPORTED = "unknown header kvd-keep-ttl"
"""Sent only by releases without `Kvd-Keep-Ttl`."""

WRITE_WINDOWS_UNSUPPORTED = "unknown header kvd-not-after"
"""Sent only by releases without write windows."""

BATCH_DELETES_UNSUPPORTED = "unknown field `delete`"
"""Sent only by releases without deletes in a batch."""
