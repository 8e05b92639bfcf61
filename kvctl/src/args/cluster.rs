//! Parsers for members and cluster settings.

/// Parses the `out_after` setting into milliseconds, where 0 means off. A zero duration is rejected,
/// because it reads as "immediately". The cluster checks the range.
pub(crate) fn parse_out_after(text: &str) -> Result<u64, String> {
    match proto::duration::parse(text).filter(|it| it.as_millis() > 0) {
        Some(duration) => Ok(duration.as_millis().try_into().unwrap_or(u64::MAX)),
        None if text == "off" => Ok(0),
        None => Err("expected a positive duration such as 30m, or `off`".to_owned()),
    }
}

/// Parses a fallback limit into its protobuf value, in which 0 means no limit. The text `0` is
/// rejected, because it reads as "no fallbacks". The cluster checks the upper bound.
pub(crate) fn parse_fallbacks_max(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(max @ 1..) => Ok(max),
        Ok(0) => Err("the limit must be at least 1; use `any` to remove the limit, or a strict \
                      keyspace to keep fallbacks from counting toward quorums"
            .to_owned()),
        _ if text == "any" => Ok(0),
        _ => Err("expected a positive number, or `any` for no limit".to_owned()),
    }
}

/// Parses `NODE=HOST:PORT` into a node name and an address.
pub(crate) fn parse_member(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => {
            Ok((name.to_owned(), address.to_owned()))
        }
        _ => Err("expected NODE=HOST:PORT".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_parsed_into_name_and_address() {
        let member = parse_member("n1=127.0.0.1:7400").unwrap();
        assert_eq!(member, ("n1".to_owned(), "127.0.0.1:7400".to_owned()));
        assert!(parse_member("n1").is_err() && parse_member("=x").is_err());
    }

    #[test]
    fn zero_fallback_limit_is_rejected_with_alternatives() {
        let error = parse_fallbacks_max("0").unwrap_err();
        assert!(error.contains("`any`") && error.contains("strict keyspace"), "{error}");
    }
}
