//! Parses and adds numbers in Redis's text formats.

use crate::error::Error;

/// The number of decimal places that `INCRBYFLOAT` keeps, as in Redis.
const DECIMALS: usize = 17;

/// The maximum length of a floating-point number, as in Redis.
const FLOAT_BYTES_MAX: usize = 5 * 1024;

/// Parses an integer in its canonical form, which has no plus sign, spaces or leading zeros.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        b"0" => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Returns the result of incrementing a value. A missing value counts as 0.
pub(crate) fn add_integer(value: Option<&[u8]>, by: i64) -> Result<i64, Error> {
    let number = value.map_or(Some(0), parse_integer).ok_or_else(Error::not_an_integer)?;
    number.checked_add(by).ok_or_else(|| Error::invalid("increment or decrement would overflow"))
}

/// Adds two numbers for `INCRBYFLOAT`. Redis uses extended precision, in which 0.1 + 0.2 prints as
/// 0.3, so the sum is computed in decimal whenever it fits.
pub(crate) fn add_floats(one: &[u8], other: &[u8]) -> Result<String, Error> {
    let (one, other) = parse_float(one).zip(parse_float(other)).ok_or_else(Error::not_a_float)?;
    if !(one.1 + other.1).is_finite() {
        return Err(Error::invalid("increment would produce NaN or Infinity"));
    }
    let to_fixed = |(text, number): (&str, f64)| {
        parse_fixed_point(text).or_else(|| parse_fixed_point(&number.to_string()))
    };
    let Some(sum) = to_fixed(one).zip(to_fixed(other)).and_then(|(a, b)| a.checked_add(b)) else {
        return Ok((one.1 + other.1).to_string());
    };
    let digits = format!("{:0width$}", sum.unsigned_abs(), width = DECIMALS + 1);
    let (whole, fraction) = digits.split_at(digits.len() - DECIMALS);
    let text = format!("{}{whole}.{fraction}", if sum < 0 { "-" } else { "" });
    Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}

/// Formats a score with the fewest digits that identify it, and with an exponent if `%.17g` uses one.
pub(crate) fn format_score(score: f64) -> String {
    let scientific = format!("{score:e}");
    match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent @ (..-4 | 17..)))) => format!("{digits}e{exponent:+03}"),
        _ => score.to_string(),
    }
}

fn parse_float(text: &[u8]) -> Option<(&str, f64)> {
    let text = str::from_utf8(text).ok().filter(|text| text.len() < FLOAT_BYTES_MAX)?;
    Some((text, text.parse().ok().filter(|number: &f64| !number.is_nan())?))
}

/// Parses a valid number without an exponent into units of the last decimal place.
fn parse_fixed_point(text: &str) -> Option<i128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_plain = fraction.bytes().all(|byte| byte.is_ascii_digit());
    is_plain.then(|| format!("{whole}{fraction:0<DECIMALS$.DECIMALS$}").parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn float_sums_have_no_binary_rounding_errors() {
        for (one, other, sum) in [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0e2", "5200"),
            ("-.5", "0.5", "0"),
            ("-1", "0.25", "-0.75"),
            ("9007199254740993", "0", "9007199254740993"),
            ("1e22", "0", "10000000000000000000000"),
        ] {
            assert_eq!(add_floats(one.as_bytes(), other.as_bytes()).unwrap(), sum);
        }
        assert!(add_floats(b"1", b"inf").is_err() && add_floats(b"nan", b"1").is_err());
    }
}
