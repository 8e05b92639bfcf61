//! Parses causal contexts given as text or in a file.

use crate::error::Failure;
use crate::exit::Exit;
use bytes::Bytes;
pub(crate) use proto::context::to_text;
use std::io::ErrorKind;

/// Parses a causal context from its text representation.
pub(crate) fn from_text(text: &str) -> Result<Bytes, Failure> {
    proto::context::from_text(text).ok_or_else(|| {
        Failure::new(Exit::Conflict, "CONTEXT_INVALID", "invalid causal context")
            .why("a context consists of `kvc1.` followed by URL-safe base64")
            .state("nothing was sent")
            .advice(
                "kvctl get KEY --context-out FILE\nkvctl put KEY VALUE --context @FILE --keep-type",
            )
    })
}

/// Parses a `--context` flag, which is either the context itself or `@` followed by a file name.
pub(crate) fn from_flag(flag: &str) -> Result<Bytes, Failure> {
    let Some(path) = flag.strip_prefix('@') else {
        return from_text(flag);
    };
    match crate::text::read(path.as_ref()) {
        // A file that is not valid text is reported as an invalid context.
        Err(error) if error.kind() == ErrorKind::InvalidData => from_text(""),
        Err(error) => Err(Failure::usage(format!("failed to read context file {path}: {error}"))),
        Ok(text) => from_text(&text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_context_is_rejected_as_a_conflict() {
        assert_eq!(from_text("kvc2.AAAA").unwrap_err().exit, Exit::Conflict);
        assert_eq!(from_text("kvc1.AAAA").unwrap().len(), 3);
    }
}
