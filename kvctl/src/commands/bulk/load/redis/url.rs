//! Parses `redis://` and `rediss://` URLs.

use crate::error::Failure;

const DEFAULT_PORT: u16 = 6379;

/// The address of a Redis database, and the credentials for it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RedisUrl {
    pub uses_tls: bool,
    pub user: Vec<u8>,
    pub password: Option<Vec<u8>>,
    pub host: String,
    pub port: u16,
    pub database: Option<u32>,
}

impl RedisUrl {
    /// Returns `None` if `text` is not a URL. A URL with another scheme is an error, because it
    /// would otherwise be reported as a missing file, together with its password.
    pub(super) fn parse(text: &str) -> Option<Result<Self, Failure>> {
        let (scheme, rest) = text.split_once("://").filter(|(scheme, _)| !scheme.contains('/'))?;
        let url = match scheme.to_ascii_lowercase().as_str() {
            "redis" => Self::parse_rest(false, rest),
            "rediss" => Self::parse_rest(true, rest),
            _ => None,
        };
        // The error does not quote the URL, because it may contain a password.
        Some(url.ok_or_else(|| {
            Failure::usage("invalid Redis URL")
                .why("expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]")
        }))
    }

    fn parse_rest(uses_tls: bool, rest: &str) -> Option<Self> {
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // Errors show the address, so it must not include a query such as `?password=`.
        if rest.contains(['?', '#', ',']) {
            return None;
        }
        // Like redis-cli, treat credentials without a colon as a password.
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (address, DEFAULT_PORT),
        };
        Some(Self {
            uses_tls,
            user: percent_decode(user)?,
            password: Some(percent_decode(password)?).filter(|it| !it.is_empty()),
            host: Some(host.trim_matches(['[', ']'])).filter(|it| !it.is_empty())?.to_owned(),
            port,
            database: if database.is_empty() { None } else { Some(database.parse().ok()?) },
        })
    }
}

fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let is_valid = text
        .split('%')
        .skip(1)
        .all(|rest| rest.as_bytes().get(..2).and_then(proto::format::from_hex).is_some());
    is_valid.then(|| percent_encoding::percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_of_a_url_is_optional_except_the_host() {
        let parse = |text| RedisUrl::parse(text).unwrap().ok();
        let full = parse("rediss://me:p%40ss@[::1]:7000/3").unwrap();
        assert_eq!((&full.user[..], full.password), (&b"me"[..], Some(b"p@ss".to_vec())));
        assert_eq!(
            (full.uses_tls, &full.host[..], full.port, full.database),
            (true, "::1", 7000, Some(3))
        );
        let short = parse("redis://db").unwrap();
        assert_eq!((short.password, short.port, short.database), (None, DEFAULT_PORT, None));
        assert_eq!(
            [parse("redis://"), parse("redis://db/x"), parse("redis://:%4@db")],
            [None, None, None]
        );
        assert!(RedisUrl::parse("backup.jsonl").is_none());
    }
}
