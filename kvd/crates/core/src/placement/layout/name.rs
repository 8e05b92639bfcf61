//! Validation of names and node addresses.

use super::error::LayoutError;
use super::limits::{ADDRESS_BYTES_MAX, NAME_BYTES_MAX};

/// Returns whether `name` is a valid node, zone, keyspace or cluster name.
pub fn is_valid_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

pub(super) fn check_name(what: &'static str, name: &str) -> Result<(), LayoutError> {
    match is_valid_name(name) {
        true => Ok(()),
        false => Err(LayoutError::Name { what, name: name.to_owned() }),
    }
}

/// Returns whether `address` has the form HOST:PORT. The host is not resolved.
pub(super) fn is_valid_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let port = port.parse::<u16>().is_ok_and(|port| digits && port != 0);
    // An IPv6 host needs brackets, because its last group would otherwise be parsed as the port.
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let plain = !host.contains([':', '[', ']']);
    let host = bracketed.or(plain.then_some(host)).unwrap_or("");
    let graphic = host.bytes().all(|byte| byte.is_ascii_graphic());
    address.len() <= ADDRESS_BYTES_MAX && port && graphic && !host.is_empty()
}
