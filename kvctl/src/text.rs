//! Decodes text files by removing a byte order mark and converting UTF-16 to UTF-8.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::Path;

/// Size of the read buffer in bytes.
const PIECE_BYTES: usize = 256 * 1024;

const MARK: &[u8] = "\u{feff}".as_bytes();

/// A decoded text stream, and whether it has the same length as its source.
pub(crate) struct Text {
    pub(crate) reader: Box<dyn BufRead + Send>,
    pub(crate) is_as_long: bool,
}

/// Reads and decodes a small text file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    decoded(File::open(path)?)?.reader.read_to_string(&mut text)?;
    Ok(text)
}

/// Converts a source to UTF-8 if its byte order mark or first characters indicate UTF-16. Other
/// input is passed through unchanged.
pub(crate) fn decoded(mut source: impl Read + Send + 'static) -> io::Result<Text> {
    let mut head = Vec::new();
    source.by_ref().take(4).read_to_end(&mut head)?;
    // Without a byte order mark, rely on both supported formats starting with two ASCII characters.
    let (mark, big_endian) = match head[..] {
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [1..=255, 0, 1..=255, 0] => (0, Some(false)),
        [0, 1..=255, 0, 1..=255] => (0, Some(true)),
        _ if head.starts_with(MARK) => (MARK.len(), None),
        _ => (0, None),
    };
    let whole = Cursor::new(head.split_off(mark)).chain(source);
    let reader: Box<dyn BufRead + Send> = match big_endian {
        None => Box::new(BufReader::with_capacity(PIECE_BYTES, whole)),
        Some(big_endian) => {
            Box::new(BufReader::with_capacity(PIECE_BYTES, Utf16::new(whole, big_endian)))
        }
    };
    Ok(Text { reader, is_as_long: big_endian.is_none() })
}

/// A reader that converts UTF-16 to UTF-8 in chunks.
struct Utf16<R> {
    source: R,
    big_endian: bool,
    piece: Vec<u8>,
    /// Bytes that do not yet form a complete character.
    left: Vec<u8>,
    text: Cursor<String>,
}

impl<R: Read> Utf16<R> {
    fn new(source: R, big_endian: bool) -> Self {
        let piece = vec![0; PIECE_BYTES];
        Self { source, big_endian, piece, left: Vec::new(), text: Cursor::default() }
    }

    /// Decodes the next chunk. Returns false at the end of the input.
    fn advance(&mut self) -> io::Result<bool> {
        let length = self.source.read(&mut self.piece)?;
        if length == 0 && !self.left.is_empty() {
            return Err(invalid("the input ends in the middle of a character"));
        }
        self.left.extend_from_slice(&self.piece[..length]);
        let unit = |pair: &[u8]| match self.big_endian {
            true => u16::from_be_bytes([pair[0], pair[1]]),
            false => u16::from_le_bytes([pair[0], pair[1]]),
        };
        let mut units: Vec<u16> = self.left.chunks_exact(2).map(unit).collect();
        // Hold back a high surrogate whose low surrogate is in the next chunk.
        if length > 0 && units.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) {
            units.pop();
        }
        self.left.drain(..units.len() * 2);
        let text =
            String::from_utf16(&units).map_err(|_| invalid("unpaired surrogate"))?;
        self.text = Cursor::new(text);
        Ok(length > 0)
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(into)?;
            if read > 0 || into.is_empty() || !self.advance()? {
                return Ok(read);
            }
        }
    }
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("invalid UTF-16: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A reader that returns a few bytes at a time, like a pipe.
    struct Drops(Cursor<Vec<u8>>, usize);

    impl Read for Drops {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let length = into.len().min(self.1);
            self.0.read(&mut into[..length])
        }
    }

    fn utf16(text: &str, big_endian: bool) -> Vec<u8> {
        let bytes = |unit: u16| if big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() };
        text.encode_utf16().flat_map(bytes).collect()
    }

    fn decode(bytes: Vec<u8>, at_a_time: usize) -> io::Result<String> {
        let mut text = String::new();
        let source = Drops(Cursor::new(bytes), at_a_time);
        decoded(source)?.reader.read_to_string(&mut text).map(|_| text)
    }

    proptest! {
        #[test]
        fn a_text_is_the_same_however_it_was_saved(text in "\\PC{0,40}", at_a_time in 1_usize..9) {
            // The ASCII prefix avoids text that starts with a byte order mark or resembles UTF-16.
            let text = format!("id;{text}");
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                utf16(&text, false),
                utf16(&text, true),
                utf16(&marked, false),
                utf16(&marked, true),
            ] {
                prop_assert_eq!(decode(bytes, at_a_time).unwrap(), text.as_str());
            }
        }

        #[test]
        fn whatever_the_bytes_are_they_are_read_or_refused(bytes: Vec<u8>, at_a_time in 1_usize..9) {
            let _ = decode(bytes, at_a_time);
        }
    }

    #[test]
    fn utf16_that_breaks_off_is_not_taken_for_whole() {
        let mut bytes = utf16("\u{feff}a😀", false);
        bytes.pop();
        assert_eq!(decode(bytes.clone(), 3).unwrap_err().kind(), ErrorKind::InvalidData);
        bytes.pop();
        assert_eq!(decode(bytes, 3).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
