//! Opens and decompresses the files that `load` reads.

use crate::error::Failure;
use crate::exit::Exit;
use crate::text::{DecodedText, decode_source};
use flate2::read::MultiGzDecoder;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::Path;

pub(super) const STDIN: &str = "standard input";

/// The code of the error for an empty input.
pub(super) const EMPTY: &str = "INPUT_EMPTY";

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// An open file or standard input.
pub(super) struct Input {
    pub name: String,
    pub reader: Box<dyn Read + Send>,
    pub length: Option<u64>,
}

pub(super) fn open_input(path: &Path) -> Result<Input, Failure> {
    if path.as_os_str() == "-" {
        return Ok(Input { name: STDIN.to_owned(), reader: Box::new(io::stdin()), length: None });
    }
    let name = path.display().to_string();
    let unusable = |error| Failure::usage(format!("{name}: {error}"));
    let file = File::open(path).map_err(unusable)?;
    let metadata = file.metadata().map_err(unusable)?;
    if metadata.is_dir() {
        return Err(Failure::usage(format!("{name} is a directory"))
            .state("nothing was loaded")
            .advice("use --tree to load its files, or --from dynamodb for a DynamoDB export"));
    }
    // A pipe has no meaningful size.
    let length = metadata.is_file().then_some(metadata.len());
    Ok(Input { name, reader: Box::new(file), length })
}

pub(super) fn empty_input_error(name: &str) -> Failure {
    Failure::new(Exit::Usage, EMPTY, format!("{name} is empty"))
        .why("the command that should have produced it may have failed")
        .state("nothing was loaded")
        .advice("if there are really no keys to load, add --force=empty")
}

/// Converts an input to UTF-8, after decompressing it if it is in gzip format.
pub(super) fn decode_input(
    name: &str,
    mut source: impl Read + Send + 'static,
) -> Result<DecodedText, Failure> {
    let unusable = |error| Failure::usage(format!("{name}: {error}"));
    let mut magic = Vec::new();
    source.by_ref().take(GZIP_MAGIC.len() as u64).read_to_end(&mut magic).map_err(unusable)?;
    let is_gzip = magic == GZIP_MAGIC;
    let whole = Cursor::new(magic).chain(source);
    if !is_gzip {
        return decode_source(whole).map_err(unusable);
    }
    let text = decode_source(MultiGzDecoder::new(whole)).map_err(unusable)?;
    Ok(DecodedText { has_source_length: false, ..text })
}
