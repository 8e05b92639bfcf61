//! Decodes requests: arrays of bulk strings, and inline commands.
//!
//! Every length is checked before its data is buffered, and no byte is parsed twice, regardless of
//! how the input is split.

use crate::number::parse_integer;
use crate::reply::OVERHEAD_BYTES;
use bytes::{Buf, Bytes, BytesMut};

/// The maximum size of one argument, in bytes. It is above the value size limit, so that a value
/// that is slightly too large gets an ordinary error and leaves the connection open.
const ARGUMENT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The maximum number of arguments in a request.
const ARGUMENTS_MAX: usize = 65_536;

/// The maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum size of an inline command, and of any request before authentication, in bytes.
const SMALL_REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The maximum length of a line that holds an array length or a string length.
const HEADER_BYTES_MAX: usize = 32;

/// The reason why the rest of a connection's input cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FrameError {
    Malformed(&'static str),
    /// The client sent an HTTP request. A web page can make a browser do so, with commands in the body.
    Http,
}

/// An incremental request decoder.
#[derive(Default)]
pub(crate) struct Decoder {
    /// The complete arguments of the current array.
    arguments: Vec<Bytes>,
    /// The number of arguments that the current array still lacks.
    missing: usize,
    /// The length of the next argument, if its header has been consumed.
    next_length: Option<usize>,
    /// The number of input bytes that are known not to contain a line feed.
    searched: usize,
    held_bytes: usize,
}

impl Decoder {
    /// Returns the size of the partial request that has been removed from the input.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns whether the decoder is between two requests.
    pub(crate) fn is_idle(&self) -> bool {
        self.missing == 0
    }

    /// Removes the next request from `input`, or returns `None` if it is incomplete. A request has
    /// at least one argument.
    pub(crate) fn decode(
        &mut self,
        input: &mut BytesMut,
        is_authenticated: bool,
    ) -> Result<Option<Vec<Bytes>>, FrameError> {
        while self.missing == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    const INVALID: &str = "invalid multibulk length";
                    let Some(count) = take_header(input, INVALID)? else { return Ok(None) };
                    self.missing = usize::try_from(count).unwrap_or(0);
                    if self.missing > ARGUMENTS_MAX {
                        return Err(FrameError::Malformed(
                            "invalid multibulk length: the limit is 65536 arguments",
                        ));
                    }
                    self.arguments.reserve(self.missing.min(8));
                }
                Some(22) => return Err(FrameError::Malformed("this port does not use TLS")),
                Some(_) => match self.take_inline(input)? {
                    Some(words) if words.is_empty() => {}
                    words => return Ok(words),
                },
            }
        }
        while self.missing > 0 {
            let Some(length) = self.read_length(input, is_authenticated)? else { return Ok(None) };
            match input.get(length..length + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err(FrameError::Malformed("expected CRLF after a bulk string")),
            }
            // A slice would keep the whole input buffer alive for as long as the value is stored.
            self.arguments.push(Bytes::copy_from_slice(&input[..length]));
            input.advance(length + 2);
            self.held_bytes += length + OVERHEAD_BYTES;
            (self.missing, self.next_length) = (self.missing - 1, None);
        }
        self.held_bytes = 0;
        Ok(Some(std::mem::take(&mut self.arguments)))
    }

    fn read_length(
        &mut self,
        input: &mut BytesMut,
        is_authenticated: bool,
    ) -> Result<Option<usize>, FrameError> {
        const INVALID: &str = "invalid bulk length";
        match input.first() {
            _ if self.next_length.is_some() => return Ok(self.next_length),
            None => return Ok(None),
            Some(b'$') => {}
            Some(_) => return Err(FrameError::Malformed("expected '$'")),
        }
        let Some(length) = take_header(input, INVALID)? else { return Ok(None) };
        let length = usize::try_from(length).ok().filter(|it| *it <= ARGUMENT_BYTES_MAX);
        let length =
            length.ok_or(FrameError::Malformed("invalid bulk length: the limit is 16 MiB"))?;
        let total = self.held_bytes + length;
        if !is_authenticated && total > SMALL_REQUEST_BYTES_MAX {
            return Err(FrameError::Malformed(
                "the request is too large to precede AUTH: the limit is 16 KiB",
            ));
        } else if total > REQUEST_BYTES_MAX {
            return Err(FrameError::Malformed("the request is too large: the limit is 32 MiB"));
        }
        self.next_length = Some(length);
        Ok(self.next_length)
    }

    fn take_inline(&mut self, input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, FrameError> {
        let window = &input[self.searched..input.len().min(SMALL_REQUEST_BYTES_MAX)];
        let Some(offset) = window.iter().position(|byte| *byte == b'\n') else {
            self.searched += window.len();
            return match self.searched < SMALL_REQUEST_BYTES_MAX {
                true => Ok(None),
                false => Err(FrameError::Malformed("too big inline request: the limit is 16 KiB")),
            };
        };
        let line = input.split_to(std::mem::take(&mut self.searched) + offset + 1);
        if is_http(line.trim_ascii()) {
            return Err(FrameError::Http);
        }
        split_words(&line).map(Some).ok_or(FrameError::Malformed("unbalanced quotes in request"))
    }
}

/// Removes a line that consists of a type marker and an integer.
fn take_header(input: &mut BytesMut, invalid: &'static str) -> Result<Option<i64>, FrameError> {
    let Some(end) = input.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n') else {
        let is_short = input.len() < HEADER_BYTES_MAX;
        return if is_short { Ok(None) } else { Err(FrameError::Malformed(invalid)) };
    };
    let number = input[1..end].strip_suffix(b"\r").and_then(parse_integer);
    input.advance(end + 1);
    number.map(Some).ok_or(FrameError::Malformed(invalid))
}

/// Returns whether a line is an HTTP request line or a `Host` header.
fn is_http(line: &[u8]) -> bool {
    let last = line.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
    matches!(last, b"HTTP/1.0" | b"HTTP/1.1" | b"HTTP/2.0")
        || line.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"host:"))
}

/// Splits an inline command into words, with the quoting rules of `redis-cli`.
fn split_words(mut rest: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Some(words);
        }
        let (mut word, mut quote) = (Vec::new(), None);
        loop {
            let (byte, length) = match (quote, rest) {
                (None, _) if rest.first().is_none_or(u8::is_ascii_whitespace) => break,
                (None, [opening @ (b'"' | b'\''), tail @ ..]) => {
                    (quote, rest) = (Some(*opening), tail);
                    continue;
                }
                (Some(b'"'), [b'\\', b'x', high, low, ..])
                    if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
                {
                    (u8::from_str_radix(str::from_utf8(&rest[2..4]).ok()?, 16).ok()?, 4)
                }
                (Some(b'"'), [b'\\', escaped, ..]) => {
                    let index = b"nrtba".iter().position(|it| it == escaped);
                    (index.map_or(*escaped, |index| b"\n\r\t\x08\x07"[index]), 2)
                }
                (Some(b'\''), [b'\\', b'\'', ..]) => (b'\'', 2),
                (Some(opening), [closing, tail @ ..]) if *closing == opening => {
                    rest = tail.first().is_none_or(u8::is_ascii_whitespace).then_some(tail)?;
                    break;
                }
                (_, [byte, ..]) => (*byte, 1),
                (_, []) => return None,
            };
            word.push(byte);
            rest = &rest[length..];
        }
        words.push(word.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::{Protocol, Reply};
    use proptest::prelude::*;

    fn decode_in_chunks(bytes: &[u8], chunk: usize) -> (Vec<Vec<Bytes>>, Option<FrameError>) {
        let (mut decoder, mut input, mut found) = (Decoder::default(), BytesMut::new(), Vec::new());
        for chunk in bytes.chunks(chunk) {
            input.extend_from_slice(chunk);
            loop {
                match decoder.decode(&mut input, true) {
                    Ok(Some(request)) => found.push(request),
                    Ok(None) => break,
                    Err(error) => return (found, Some(error)),
                }
            }
        }
        (found, None)
    }

    #[test]
    fn inline_commands_support_quotes() {
        let (found, error) = decode_in_chunks(b"\r\nset 'a\\'b' \"\\x41\\n\" \"\"\nping\r\n", 3);
        assert_eq!(found, [vec!["set", "a'b", "A\n", ""], vec!["ping"]]);
        assert_eq!(error, None);
        assert!(decode_in_chunks(b"get \"a\n", 9).1.is_some());
    }

    #[test]
    fn limits_apply_before_the_data_arrives() {
        for request in
            [&b"*65537\r\n"[..], b"*1\r\n$16777217\r\n", b"*1\r\n$-1\r\n", &[b'a'; 16384]]
        {
            assert!(matches!(decode_in_chunks(request, 7).1, Some(FrameError::Malformed(_))));
        }
        let mut input = BytesMut::from("*1\r\n$20000\r\n");
        assert!(Decoder::default().decode(&mut input, false).is_err());
        assert_eq!(
            decode_in_chunks(b"GET / HTTP/1.1\r\nPING\r\n", 99),
            (vec![], Some(FrameError::Http))
        );
    }

    proptest! {
        #[test]
        fn requests_round_trip_in_any_chunk_size(
            requests in prop::collection::vec(prop::collection::vec(any::<Vec<u8>>(), 1..5), 0..5),
            chunk in 1..64_usize,
        ) {
            let mut bytes = BytesMut::new();
            for request in &requests {
                let arguments = request.iter().map(|it| Reply::Bulk(it.clone().into()));
                Reply::Array(arguments.collect()).encode(Protocol::Resp2, &mut bytes);
            }
            let (found, error) = decode_in_chunks(&bytes, chunk);
            prop_assert_eq!(error, None);
            prop_assert_eq!(found, requests);
        }

        #[test]
        fn chunking_does_not_affect_malformed_input(
            pieces in prop::collection::vec(prop::sample::select(
                &["*", "$", "1", "2", "-", "0", "\r\n", "\n", "a", " ", "\"", "'", "\\", "\\x4"][..]
            ), 0..40),
            chunk in 1..8_usize,
        ) {
            let bytes = pieces.concat().into_bytes();
            prop_assert_eq!(decode_in_chunks(&bytes, chunk), decode_in_chunks(&bytes, 1024));
        }
    }
}
