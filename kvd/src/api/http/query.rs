//! Parses the keyspace, key and query parameters from a request URL. Unknown or malformed input is
//! rejected rather than ignored.

use bytes::Bytes;
use kvd_net::errors::{self, Failure};
use proto::duration;
use proto::format::from_hex;
use std::collections::BTreeMap;
use std::str::FromStr;

/// The query parameters that every operation accepts.
const COMMON: [&str; 2] = ["consistency", "region"];

/// The keyspace and key named by a path under `/v1/kv/`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PathTarget {
    pub(super) keyspace: String,
    /// The key, or `None` if the path names the whole keyspace.
    pub(super) key: Option<Bytes>,
}

impl PathTarget {
    /// Parses the keyspace and key from a URL path. The key may contain slashes, either literal or
    /// percent-encoded.
    pub(super) fn from_path(path: &str) -> Result<Self, Failure> {
        let (keyspace, key) = match path.split_once('/') {
            Some((keyspace, key)) => (keyspace, Some(key)),
            None => (path, None),
        };
        let key = key.map(|key| percent_decode(key, "the key")).transpose()?.map(Bytes::from);
        if keyspace.is_empty() {
            let reason = "expected /v1/kv/KEYSPACE or /v1/kv/KEYSPACE/KEY";
            return Err(errors::invalid_argument("missing keyspace in the path", reason));
        }
        let keyspace = String::from_utf8(percent_decode(keyspace, "the keyspace")?);
        let keyspace = keyspace.map_err(|_| {
            errors::invalid_argument("invalid keyspace name", "expected valid UTF-8")
        })?;
        Ok(Self { keyspace, key })
    }
}

/// The query parameters of a URL. Each parameter may appear at most once.
#[derive(Debug)]
pub(super) struct QueryParameters(BTreeMap<String, Vec<u8>>);

impl QueryParameters {
    /// Parses a query string, rejecting any parameter that is not in `known`.
    pub(super) fn from_query(query: Option<&str>, known: &[&str]) -> Result<Self, Failure> {
        let mut found = BTreeMap::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8_lossy(&percent_decode(name, "a parameter")?).into_owned();
            if !known.iter().chain(&COMMON).any(|known| *known == name) {
                let description = format!("unknown query parameter {name:?}");
                return Err(errors::invalid_argument(
                    &description,
                    format!(
                        "the supported parameters are {}",
                        [known, &COMMON].concat().join(", ")
                    ),
                ));
            }
            // HTML forms and most HTTP libraries encode a space as `+`.
            let value = percent_decode(&value.replace('+', " "), &name)?;
            if found.insert(name.clone(), value).is_some() {
                return Err(errors::invalid_argument(
                    &format!("duplicate query parameter {name}"),
                    "",
                ));
            }
        }
        Ok(Self(found))
    }

    /// Returns the value of a parameter, or empty bytes if it is absent.
    pub(super) fn get_bytes(&self, name: &str) -> Bytes {
        self.0.get(name).cloned().unwrap_or_default().into()
    }

    pub(super) fn get_text(&self, name: &str) -> Result<Option<&str>, Failure> {
        let Some(bytes) = self.0.get(name) else { return Ok(None) };
        str::from_utf8(bytes).map(Some).map_err(|_| invalid_parameter_error(name, "UTF-8"))
    }

    pub(super) fn parse_number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        let parsed = self.get_text(name)?.map(str::parse).transpose();
        parsed.map_err(|_| invalid_parameter_error(name, "an integer within the supported range"))
    }

    /// Parses a boolean parameter. A parameter without a value is true.
    pub(super) fn parse_flag(&self, name: &str) -> Result<Option<bool>, Failure> {
        match self.get_text(name)? {
            None => Ok(None),
            Some("" | "true" | "1") => Ok(Some(true)),
            Some("false" | "0") => Ok(Some(false)),
            Some(_) => Err(invalid_parameter_error(name, "true or false")),
        }
    }

    /// Returns the `timeout` parameter in milliseconds, or 0 if it is absent.
    pub(super) fn parse_timeout_ms(&self) -> Result<u32, Failure> {
        let Some(text) = self.get_text("timeout")? else { return Ok(0) };
        let expected = || invalid_parameter_error("timeout", "a duration such as 500ms or 2s");
        let ms = u32::try_from(duration::parse_ms(text).ok_or_else(expected)?).unwrap_or(u32::MAX);
        if ms == 0 { Err(expected()) } else { Ok(ms) }
    }

    /// Parses the `consistency` parameter into the value of a request's field.
    pub(super) fn parse_consistency(&self) -> Result<i32, Failure> {
        let parsed =
            self.get_text("consistency")?.map(proto::region::parse_consistency).transpose();
        let parsed = parsed.map_err(|_| invalid_parameter_error("consistency", "local or each"))?;
        Ok(parsed.unwrap_or_default().into())
    }

    /// Returns the `region` parameter, or an empty string if it is absent.
    pub(super) fn parse_region(&self) -> Result<String, Failure> {
        Ok(self.get_text("region")?.unwrap_or_default().to_owned())
    }
}

fn invalid_parameter_error(name: &str, expected: &str) -> Failure {
    errors::invalid_argument(
        &format!("invalid query parameter {name}"),
        format!("expected {expected}"),
    )
}

/// Percent-decodes a URL component.
fn percent_decode(text: &str, description: &str) -> Result<Vec<u8>, Failure> {
    // The library keeps a stray `%`, which would silently select another key.
    if text.split('%').skip(1).any(|rest| rest.as_bytes().get(..2).and_then(from_hex).is_none()) {
        let reason = "% must be followed by two hex digits; write a literal % as %25";
        return Err(errors::invalid_argument(
            &format!("invalid percent-encoding in {description}"),
            reason,
        ));
    }
    Ok(percent_encoding::percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn path_is_split_into_keyspace_and_key() {
        let target = |path| PathTarget::from_path(path).ok().map(|it| (it.keyspace, it.key));
        let key = |key: &'static [u8]| Some(("ks".to_owned(), Some(Bytes::from_static(key))));
        assert_eq!(target("ks"), Some(("ks".into(), None)));
        assert_eq!(target("ks/a/b"), key(b"a/b"));
        assert_eq!(target("ks/a%2Fb+c%00%ff"), key(b"a/b+c\x00\xff"));
        assert_eq!(target("ks/"), key(b""));
        for refused in ["", "/k", "ks/%", "ks/%4", "ks/%zz", "%ff/k", "ks/%+1"] {
            assert_eq!(target(refused), None, "{refused}");
        }
    }

    #[test]
    fn valid_parameters_parse_and_invalid_ones_are_rejected() {
        const KNOWN: [&str; 4] = ["r", "timeout", "strict", "prefix"];
        let parse = |query| QueryParameters::from_query(Some(query), &KNOWN);
        let all = parse("r=2&timeout=500ms&strict&prefix=a+b%2B").unwrap();
        assert_eq!(all.parse_number::<u32>("r").unwrap(), Some(2));
        assert_eq!(all.parse_timeout_ms().unwrap(), 500);
        assert_eq!(all.parse_flag("strict").unwrap(), Some(true));
        assert_eq!(all.get_bytes("prefix"), "a b+");
        assert_eq!(parse("timeout=2s").unwrap().parse_timeout_ms().unwrap(), 2000);
        assert_eq!(parse("timeout=1m30s").unwrap().parse_timeout_ms().unwrap(), 90_000);
        assert!(parse("").unwrap().parse_number::<u32>("r").unwrap().is_none());
        for refused in ["R=2", "r=1&r=2", "prefix=%g0"] {
            assert!(parse(refused).is_err(), "{refused}");
        }
        for refused in ["timeout=", "timeout=5", "timeout=0s", "timeout=-1s", "timeout=1w"] {
            assert!(parse(refused).unwrap().parse_timeout_ms().is_err(), "{refused}");
        }
        assert!(parse("r=-1").unwrap().parse_number::<u32>("r").is_err());
        assert!(parse("strict=maybe").unwrap().parse_flag("strict").is_err());
    }

    proptest! {
        #[test]
        fn percent_encoded_key_round_trips(key: Vec<u8>) {
            let encoded: String = key.iter().map(|byte| format!("%{byte:02X}")).collect();
            let target = PathTarget::from_path(&format!("ks/{encoded}")).unwrap();
            prop_assert_eq!(target.key.unwrap(), key);
        }

        #[test]
        fn arbitrary_text_never_panics(text: String) {
            let _ = PathTarget::from_path(&text);
            let _ = QueryParameters::from_query(Some(&text), &["r"]);
        }
    }
}
