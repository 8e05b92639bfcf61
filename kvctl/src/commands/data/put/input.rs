//! Reads the value of a put from an argument, a file or standard input.

use super::PutArgs;
use crate::encoding::{from_base64, from_hex};
use crate::error::Failure;
use crate::value::{SENDABLE_BYTES_MAX, check_size};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use tokio::io::AsyncReadExt;

/// Reads the value for a put from the argument, a file, an encoded flag or stdin. Fails if more
/// than one source was specified.
pub(super) async fn read_put_value(put: &mut PutArgs) -> Result<Bytes, Failure> {
    let literal = put.value.take();
    let flags = put.value_file.is_some() || put.value_b64.is_some() || put.value_hex.is_some();
    if literal.is_some() && flags {
        return Err(Failure::usage("the value was specified more than once"));
    }
    let value: Bytes = match (literal, &put.value_file, &put.value_b64, &put.value_hex) {
        (Some(value), ..) => value.into_vec().into(),
        (_, Some(path), ..) if path.as_os_str() != "-" => read_file(path).await?,
        (_, _, Some(text), _) => from_base64(text)?.into(),
        (_, _, _, Some(text)) => from_hex(text)?.into(),
        _ => read_stdin(put.value_file.is_some()).await?,
    };
    check_size(value.len())?;
    Ok(value)
}

async fn read_file(path: &Path) -> Result<Bytes, Failure> {
    let name = path.display();
    let value = tokio::fs::read(path)
        .await
        .map_err(|error| Failure::usage(format!("failed to read value file {name}: {error}")))?;
    // A path such as /dev/stdin or a shell's process substitution is a pipe.
    if value.is_empty() && !path.is_file() {
        return Err(empty_stream_error(&name.to_string()));
    }
    Ok(value.into())
}

async fn read_stdin(is_explicit: bool) -> Result<Bytes, Failure> {
    if !is_explicit && let Some(reason) = stdin_rejection_reason() {
        return Err(Failure::usage("no value was given")
            .why(reason)
            .advice("kvctl put KEY VALUE\nkvctl put KEY < FILE"));
    }
    let mut value = Vec::new();
    tokio::io::stdin()
        .take(SENDABLE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut value)
        .await
        .map_err(|error| Failure::usage(format!("failed to read stdin: {error}")))?;
    if value.is_empty() {
        return Err(empty_stream_error("standard input"));
    }
    Ok(value.into())
}

fn empty_stream_error(name: &str) -> Failure {
    Failure::usage(format!("no value was given, because {name} is empty"))
        .why("the command that should have produced the value may have failed")
        .state("nothing was written")
        .advice(
            "to store an empty value, pass '', or a regular file with --value-file\n\
             kvctl put KEY ''",
        )
}

/// Returns the reason why a value must not be read from stdin, or `None` if stdin is usable.
///
/// Stdin is rejected if it is a terminal, the null device or a partially read file. A partially
/// read file may be the input of an enclosing shell loop, which kvctl should not consume. A pipe is
/// always read, because kvctl cannot tell whether another process has already read from it.
fn stdin_rejection_reason() -> Option<&'static str> {
    if io::stdin().is_terminal() {
        return Some("standard input is a terminal");
    }
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    let found = stdin.metadata().ok()?;
    let null = || Path::new("/dev/null").metadata().is_ok_and(|null| null.rdev() == found.rdev());
    if found.file_type().is_char_device() && null() {
        return Some("standard input is the null device; use '' to store an empty value");
    }
    // The file position is shared with the process that opened the file.
    let read_before = found.is_file() && stdin.stream_position().is_ok_and(|at| at > 0);
    read_before.then_some(
        "standard input is a partly read file, such as the input of an enclosing shell loop",
    )
}
