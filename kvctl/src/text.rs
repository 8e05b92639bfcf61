//! Decodes text files according to their byte order mark. Invalid UTF-16 is an error.

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::DecodingReader;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

/// Size of the read buffer in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

/// A text stream decoded to UTF-8, and whether the decoded text has the same length in bytes as the
/// input.
pub(crate) struct DecodedText {
    pub(crate) reader: Box<dyn BufRead + Send>,
    pub(crate) has_source_length: bool,
}

/// Reads and decodes a small text file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    decode_source(File::open(path)?)?.reader.read_to_string(&mut text)?;
    Ok(text)
}

/// Decodes `bytes` like [`decode_source`].
pub(crate) fn decode_if_marked(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut decoded = Vec::new();
    decode_source(Cursor::new(bytes))?.reader.read_to_end(&mut decoded)?;
    Ok(decoded)
}

/// Removes a byte order mark, and converts UTF-16 to UTF-8. Other input may be binary, and is passed
/// through unchanged.
pub(crate) fn decode_source(mut source: impl Read + Send + 'static) -> io::Result<DecodedText> {
    let mut head = Vec::new();
    source.by_ref().take(3).read_to_end(&mut head)?;
    let (encoding, mark_length) = Encoding::for_bom(&head).unwrap_or((UTF_8, 0));
    let rest = Cursor::new(head.split_off(mark_length)).chain(source);
    let rest = BufReader::with_capacity(CHUNK_BYTES, rest);
    if encoding == UTF_8 {
        return Ok(DecodedText { reader: Box::new(rest), has_source_length: true });
    }
    let decoded = DecodingReader::new(rest, encoding.new_decoder_without_bom_handling());
    Ok(DecodedText { reader: Box::new(BufReader::new(decoded)), has_source_length: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A test reader that returns only a few bytes per `read` call, to simulate short reads from a
    /// pipe.
    struct ShortReads(Cursor<Vec<u8>>, usize);

    impl Read for ShortReads {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let length = into.len().min(self.1);
            self.0.read(&mut into[..length])
        }
    }

    fn encode_as_utf16(text: &str, big_endian: bool) -> Vec<u8> {
        let bytes = |unit: u16| if big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() };
        text.encode_utf16().flat_map(bytes).collect()
    }

    fn decode(bytes: Vec<u8>, read_size: usize) -> io::Result<String> {
        let mut text = String::new();
        let source = ShortReads(Cursor::new(bytes), read_size);
        decode_source(source)?.reader.read_to_string(&mut text).map(|_| text)
    }

    proptest! {
        #[test]
        fn text_decodes_identically_from_every_encoding(text in "\\PC{0,40}", read_size in 1_usize..9) {
            // The ASCII prefix avoids text that starts with a byte order mark.
            let text = format!("id;{text}");
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                encode_as_utf16(&marked, false),
                encode_as_utf16(&marked, true),
            ] {
                prop_assert_eq!(decode(bytes, read_size).unwrap(), text.as_str());
            }
        }

        #[test]
        fn invalid_utf16_is_never_replaced_or_dropped(
            units in prop::collection::vec(prop::sample::select(&[0x61_u16, 0xfeff, 0xfffd, 0xd83d, 0xde00]), 0..6),
            is_truncated: bool,
            read_size in 1_usize..9,
        ) {
            let mut bytes = Vec::from_iter([0xfeff].iter().chain(&units).flat_map(|it| it.to_le_bytes()));
            bytes.extend(is_truncated.then_some(b'a'));
            let expected = String::from_utf16(&units).ok().filter(|_| !is_truncated);
            prop_assert_eq!(decode(bytes, read_size).ok(), expected);
        }
    }
}
