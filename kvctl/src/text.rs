//! Decodes text files by removing a byte order mark and converting UTF-16 to UTF-8.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::Path;

/// Size of the read buffer in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();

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

/// Converts `bytes` to UTF-8 if they start with a byte order mark. Other input may be binary, and is
/// returned unchanged.
pub(crate) fn decode_if_marked(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    if ![UTF8_BOM, b"\xff\xfe", b"\xfe\xff"].iter().any(|mark| bytes.starts_with(mark)) {
        return Ok(bytes);
    }
    let mut decoded = Vec::new();
    decode_source(Cursor::new(bytes))?.reader.read_to_end(&mut decoded)?;
    Ok(decoded)
}

/// Converts a source to UTF-8 if its byte order mark or first characters indicate UTF-16. Other
/// input is passed through unchanged.
pub(crate) fn decode_source(mut source: impl Read + Send + 'static) -> io::Result<DecodedText> {
    let mut head = Vec::new();
    source.by_ref().take(4).read_to_end(&mut head)?;
    // Without a byte order mark, rely on both supported formats starting with two ASCII characters.
    let (mark, big_endian) = match head[..] {
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [1..=255, 0, 1..=255, 0] => (0, Some(false)),
        [0, 1..=255, 0, 1..=255] => (0, Some(true)),
        _ if head.starts_with(UTF8_BOM) => (UTF8_BOM.len(), None),
        _ => (0, None),
    };
    let whole = Cursor::new(head.split_off(mark)).chain(source);
    let reader: Box<dyn BufRead + Send> = match big_endian {
        None => Box::new(BufReader::with_capacity(CHUNK_BYTES, whole)),
        Some(big_endian) => {
            Box::new(BufReader::with_capacity(CHUNK_BYTES, Utf16Reader::new(whole, big_endian)))
        }
    };
    Ok(DecodedText { reader, has_source_length: big_endian.is_none() })
}

/// A reader that converts UTF-16 to UTF-8 in chunks.
struct Utf16Reader<R> {
    source: R,
    big_endian: bool,
    chunk: Vec<u8>,
    /// Bytes that do not yet form a complete character.
    pending: Vec<u8>,
    text: Cursor<String>,
}

impl<R: Read> Utf16Reader<R> {
    fn new(source: R, big_endian: bool) -> Self {
        let piece = vec![0; CHUNK_BYTES];
        Self { source, big_endian, chunk: piece, pending: Vec::new(), text: Cursor::default() }
    }

    /// Decodes the next chunk. Returns false at the end of the input.
    fn decode_next_chunk(&mut self) -> io::Result<bool> {
        let length = self.source.read(&mut self.chunk)?;
        if length == 0 && !self.pending.is_empty() {
            return Err(invalid_utf16_error("the input ends with an incomplete character"));
        }
        self.pending.extend_from_slice(&self.chunk[..length]);
        let decode_unit = if self.big_endian { u16::from_be_bytes } else { u16::from_le_bytes };
        let (pairs, _) = self.pending.as_chunks();
        let mut units: Vec<u16> = pairs.iter().copied().map(decode_unit).collect();
        // Hold back a high surrogate whose low surrogate is in the next chunk.
        if length > 0 && units.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) {
            units.pop();
        }
        self.pending.drain(..units.len() * 2);
        let text =
            String::from_utf16(&units).map_err(|_| invalid_utf16_error("unpaired surrogate"))?;
        self.text = Cursor::new(text);
        Ok(length > 0)
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(into)?;
            if read > 0 || into.is_empty() || !self.decode_next_chunk()? {
                return Ok(read);
            }
        }
    }
}

fn invalid_utf16_error(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("invalid UTF-16: {reason}"))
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
            // The ASCII prefix avoids text that starts with a byte order mark or resembles UTF-16.
            let text = format!("id;{text}");
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                encode_as_utf16(&text, false),
                encode_as_utf16(&text, true),
                encode_as_utf16(&marked, false),
                encode_as_utf16(&marked, true),
            ] {
                prop_assert_eq!(decode(bytes, read_size).unwrap(), text.as_str());
            }
        }

        #[test]
        fn arbitrary_input_never_panics(bytes: Vec<u8>, read_size in 1_usize..9) {
            let _ = decode(bytes, read_size);
        }
    }

    #[test]
    fn truncated_utf16_is_an_error() {
        let mut bytes = encode_as_utf16("\u{feff}a😀", false);
        bytes.pop();
        assert_eq!(decode(bytes.clone(), 3).unwrap_err().kind(), ErrorKind::InvalidData);
        bytes.pop();
        assert_eq!(decode(bytes, 3).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
