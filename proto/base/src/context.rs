//! The text encoding of a causal context: `kvc1.` followed by the context's bytes in URL-safe
//! base64 without padding.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

const PREFIX: &str = "kvc1.";

/// Encodes a context as text.
pub fn to_text(context: &[u8]) -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(context))
}

/// Decodes a context from text, or returns `None` if the text is malformed. Only the server can
/// validate the decoded bytes.
pub fn from_text(text: &str) -> Option<Bytes> {
    let encoded = text.trim().strip_prefix(PREFIX)?;
    URL_SAFE_NO_PAD.decode(encoded).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn context_round_trips_through_text(context: Vec<u8>) {
            prop_assert_eq!(from_text(&to_text(&context)).unwrap(), context);
        }

        #[test]
        fn accepted_text_is_canonical(text: String) {
            if let Some(context) = from_text(&text) {
                prop_assert_eq!(to_text(&context), text.trim());
            }
        }
    }

    #[test]
    fn malformed_context_is_rejected() {
        for bad in ["", "kvc1", "kvc2.AAAA", "kvc1.A", "kvc1.AA==", "kvc1.+/"] {
            assert!(from_text(bad).is_none(), "{bad}");
        }
        assert_eq!(from_text("kvc1.\n").unwrap(), "");
    }
}
