//! Parses `redis://` and `rediss://` URLs.

use crate::error::Failure;
use percent_encoding::percent_decode_str;
use url::Url;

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
        text.split_once("://").filter(|(scheme, _)| !scheme.contains('/'))?;
        // The error does not quote the URL, because it may contain a password.
        Some(Url::parse(text).ok().and_then(|url| Self::from_url(&url)).ok_or_else(|| {
            Failure::usage("invalid Redis URL")
                .why("expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]")
                .advice("percent-encode any /, ? or # in the password, or give it in REDISCLI_AUTH")
        }))
    }

    fn from_url(url: &Url) -> Option<Self> {
        // Errors show the address. If a password has an unescaped `?` or `#`, or follows the host
        // as in `host,password=`, the address would include a part of it.
        if !matches!(url.scheme(), "redis" | "rediss")
            || url.query().or(url.fragment()).is_some()
            || url.host_str()?.contains(',')
        {
            return None;
        }
        // Like redis-cli, treat credentials without a colon as a password.
        let (user, password) =
            url.password().map_or(("", url.username()), |it| (url.username(), it));
        let database = url.path().trim_start_matches('/');
        Some(Self {
            uses_tls: url.scheme() == "rediss",
            user: percent_decode_str(user).collect(),
            password: (!password.is_empty()).then(|| percent_decode_str(password).collect()),
            host: url.host_str()?.trim_matches(['[', ']']).to_owned(),
            port: url.port().unwrap_or(DEFAULT_PORT),
            database: if database.is_empty() { None } else { Some(database.parse().ok()?) },
        })
    }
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
        assert_eq!(parse("redis://secret@db").unwrap().password.unwrap(), b"secret");
        assert!(RedisUrl::parse("backup.jsonl").is_none());
    }

    #[test]
    fn url_is_rejected_if_a_password_could_be_mistaken_for_the_address() {
        for rest in ["", "db/x", "me:12/34@db", "me:12?34@db", "se#cret@db", "db,password=secret"] {
            assert!(RedisUrl::parse(&format!("redis://{rest}")).unwrap().is_err(), "{rest}");
        }
    }
}
