//! `kvd token create`: generates a bearer token and prints its entry for the access file.

use crate::config::TokenFlags;
use anyhow::Context;
use kvd_net::access::file::{Rights, TokenEntry};
use kvd_net::access::token::TokenHash;
use kvd_runtime::clock;
use kvd_runtime::permissions::private_file_options;
use proto::bearer::BearerToken;
use std::io::Write;

/// Writes a new token to the output file, and prints the token's entry. The token itself is never
/// printed, so that it does not reach terminal scrollback or CI logs.
pub(crate) fn run(flags: &TokenFlags, rights: Rights) -> anyhow::Result<()> {
    let mut random = [0; 32];
    for half in random.chunks_mut(size_of::<u128>()) {
        half.copy_from_slice(&clock::random_u128().to_be_bytes());
    }
    let token = BearerToken::from_random_bytes(&random);
    let path = flags.out.display();
    // An existing file may hold the only copy of a token that is in use.
    let mut file =
        private_file_options().write(true).create_new(true).open(&flags.out).with_context(
            || format!("cannot create token file {path} (--out must be a new file)"),
        )?;
    let sha256 = TokenHash::of(token.expose_secret().as_bytes());
    let entry = TokenEntry { name: flags.name.clone(), sha256, rights };
    let written = writeln!(file, "{}", token.expose_secret())
        .and_then(|()| file.sync_all())
        .with_context(|| format!("cannot write token file {path}; no token was created"))
        .and_then(|()| {
            // The leading newline allows appending to a file whose last line is unterminated.
            write!(std::io::stdout(), "\n{entry}")
                .context("cannot print the access file entry; no token was created")
        });
    if written.is_err() {
        let _ = std::fs::remove_file(&flags.out); // the token is useless without its entry
    }
    written
}
