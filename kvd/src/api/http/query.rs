//! What a URL asks for: keyspace and key of its path, and parameters. What is not understood is refused,
//! never passed over.

use bytes::Bytes;
use kvd_net::errors::{self, Failure};
use proto::duration;
use proto::format::from_hex;
use std::collections::BTreeMap;
use std::str::FromStr;

/// What a path below `/v1/kv/` names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Target {
    pub(super) keyspace: String,
    /// `None`: the keyspace as a whole.
    pub(super) key: Option<Bytes>,
}

impl Target {
    /// A key may have slashes, in the clear or not.
    pub(super) fn of(path: &str) -> Result<Self, Failure> {
        let (keyspace, key) = match path.split_once('/') {
            Some((keyspace, key)) => (keyspace, Some(key)),
            None => (path, None),
        };
        let key = key.map(|key| decoded(key, "the key")).transpose()?.map(Bytes::from);
        if keyspace.is_empty() {
            let why = "a path is /v1/kv/KEYSPACE or /v1/kv/KEYSPACE/KEY";
            return Err(errors::argument("the path names no keyspace", why));
        }
        let keyspace = String::from_utf8(decoded(keyspace, "the keyspace")?);
        let keyspace =
            keyspace.map_err(|_| errors::argument("the keyspace is not allowed", "not UTF-8"))?;
        Ok(Self { keyspace, key })
    }
}

/// The parameters of a URL, each at most once.
#[derive(Debug)]
pub(super) struct Parameters(BTreeMap<String, Vec<u8>>);

impl Parameters {
    /// Those of `query`, which may have no others than these.
    pub(super) fn of(query: Option<&str>, known: &[&str]) -> Result<Self, Failure> {
        let mut found = BTreeMap::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8_lossy(&decoded(name, "a parameter")?).into_owned();
            if !known.contains(&name.as_str()) {
                let what = format!("there is no parameter {name:?} here");
                return Err(errors::argument(&what, format!("there are {}", known.join(", "))));
            }
            // As forms and most libraries write a space.
            let value = decoded(&value.replace('+', " "), &name)?;
            if found.insert(name.clone(), value).is_some() {
                return Err(errors::argument(&format!("{name} is given twice"), ""));
            }
        }
        Ok(Self(found))
    }

    /// Its bytes; none: it is not given.
    pub(super) fn bytes(&self, name: &str) -> Bytes {
        self.0.get(name).cloned().unwrap_or_default().into()
    }

    fn text(&self, name: &str) -> Result<Option<&str>, Failure> {
        let Some(bytes) = self.0.get(name) else { return Ok(None) };
        str::from_utf8(bytes).map(Some).map_err(|_| not_allowed(name, "UTF-8"))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        let parsed = self.text(name)?.map(str::parse).transpose();
        parsed.map_err(|_| not_allowed(name, "a whole number within the supported range"))
    }

    /// Given without a value it is meant.
    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>, Failure> {
        match self.text(name)? {
            None => Ok(None),
            Some("" | "true" | "1") => Ok(Some(true)),
            Some("false" | "0") => Ok(Some(false)),
            Some(_) => Err(not_allowed(name, "true or false")),
        }
    }

    /// `timeout`, in milliseconds; 0: it is not given.
    pub(super) fn timeout_ms(&self) -> Result<u32, Failure> {
        let Some(text) = self.text("timeout")? else { return Ok(0) };
        let wanted = || not_allowed("timeout", "a time such as 500ms or 2s");
        let ms = u32::try_from(duration::parse_ms(text).ok_or_else(wanted)?).unwrap_or(u32::MAX);
        if ms == 0 { Err(wanted()) } else { Ok(ms) }
    }
}

fn not_allowed(name: &str, wanted: &str) -> Failure {
    errors::argument(&format!("{name} is not allowed"), format!("it has to be {wanted}"))
}

/// The bytes that a part of a URL stands for.
fn decoded(text: &str, what: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = match (first, after) {
            (b'%', [high, low, after @ ..]) if let Some(byte) = from_hex(&[*high, *low]) => {
                bytes.extend(byte);
                after
            }
            (b'%', _) => {
                let why =
                    "% begins an escape and has to be followed by two hex digits; it is itself %25";
                return Err(errors::argument(&format!("{what} is not percent-encoded"), why));
            }
            (byte, after) => {
                bytes.push(*byte);
                after
            }
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_path_names_a_keyspace_and_a_key() {
        let target = |path| Target::of(path).ok().map(|it| (it.keyspace, it.key));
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
    fn parameters_are_understood_or_refused() {
        const KNOWN: [&str; 4] = ["r", "timeout", "strict", "prefix"];
        let of = |query| Parameters::of(Some(query), &KNOWN);
        let all = of("r=2&timeout=500ms&strict&prefix=a+b%2B").unwrap();
        assert_eq!(all.number::<u32>("r").unwrap(), Some(2));
        assert_eq!(all.timeout_ms().unwrap(), 500);
        assert_eq!(all.flag("strict").unwrap(), Some(true));
        assert_eq!(all.bytes("prefix"), "a b+");
        assert_eq!(of("timeout=2s").unwrap().timeout_ms().unwrap(), 2000);
        assert_eq!(of("timeout=1m30s").unwrap().timeout_ms().unwrap(), 90_000);
        assert!(of("").unwrap().number::<u32>("r").unwrap().is_none());
        for refused in ["R=2", "r=1&r=2", "prefix=%g0"] {
            assert!(of(refused).is_err(), "{refused}");
        }
        for refused in ["timeout=", "timeout=5", "timeout=0s", "timeout=-1s", "timeout=1w"] {
            assert!(of(refused).unwrap().timeout_ms().is_err(), "{refused}");
        }
        assert!(of("r=-1").unwrap().number::<u32>("r").is_err());
        assert!(of("strict=maybe").unwrap().flag("strict").is_err());
    }

    proptest! {
        #[test]
        fn any_key_comes_back_as_it_was_encoded(key: Vec<u8>) {
            let encoded: String = key.iter().map(|byte| format!("%{byte:02X}")).collect();
            let target = Target::of(&format!("ks/{encoded}")).unwrap();
            prop_assert_eq!(target.key.unwrap(), key);
        }

        #[test]
        fn any_text_is_taken_or_refused(text: String) {
            let _ = Target::of(&text);
            let _ = Parameters::of(Some(&text), &["r"]);
        }
    }
}
