//! The numbers, addresses and intervals that both flags and the configuration file accept.

use serde::Deserialize;
use serde::de::{self, Deserializer};
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

/// An integer from `MIN` to `MAX`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "u32")]
pub struct Bounded<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Bounded<MIN, MAX> {
    /// Returns the integer.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Converts a number of MiB to bytes.
    pub fn bytes(self) -> u64 {
        u64::from(self.0) << 20
    }
}

impl<const MIN: u32, const MAX: u32> TryFrom<u32> for Bounded<MIN, MAX> {
    type Error = String;

    fn try_from(number: u32) -> Result<Self, String> {
        if !(MIN..=MAX).contains(&number) {
            return Err(format!("the value must be between {MIN} and {MAX}, got {number}"));
        }
        Ok(Self(number))
    }
}

impl<const MIN: u32, const MAX: u32> FromStr for Bounded<MIN, MAX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<u32>()
            .map_err(|_| format!("expected an integer between {MIN} and {MAX}"))?
            .try_into()
    }
}

/// An address to listen on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListenAddress(pub SocketAddr);

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self).map_err(|_| {
            format!("invalid listen address {text:?}: expected IP:PORT, such as 127.0.0.1:7400")
        })
    }
}

/// An address at which other nodes can reach this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdvertisedAddress(pub String);

impl FromStr for AdvertisedAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
        let port = port.and_then(|(_, port)| port.parse::<u16>().ok()).filter(|port| *port > 0);
        match port {
            Some(_) => Ok(Self(text.to_owned())),
            None => Err(format!(
                "invalid advertised address {text:?}: expected HOST:PORT, such as \
                 db1.example.net:7400"
            )),
        }
    }
}

/// A configurable time interval. The inner value is `None` if the interval is set to `off`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interval(pub Option<Duration>);

impl FromStr for Interval {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if matches!(text, "off" | "0") {
            return Ok(Self(None));
        }
        let allowed = Duration::from_secs(1)..=Duration::from_secs(36_500 * 86_400);
        match proto::duration::parse(text).filter(|interval| allowed.contains(interval)) {
            Some(interval) => Ok(Self(Some(interval))),
            None => Err(format!(
                "invalid duration {text:?}: expected off or a duration from 1s to 36500d, such \
                 as 12h or 7d"
            )),
        }
    }
}

/// Implements `Deserialize` through `FromStr`, so that a setting produces the same error message in
/// the configuration file as on the command line.
macro_rules! deserialize_from_text {
    ($($name:ident),*) => {$(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                struct Text;
                impl de::Visitor<'_> for Text {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("a string")
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }
                }
                from.deserialize_str(Text)
            }
        }
    )*};
}

deserialize_from_text!(ListenAddress, AdvertisedAddress, Interval);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_parses_common_duration_formats() {
        let seconds = |text: &str| {
            let cycle = text.parse::<Interval>().ok()?;
            Some(cycle.0.map(|every| every.as_secs()))
        };
        for (text, expected) in
            [("2s", 2), ("5m", 300), ("12h", 43_200), ("7d", 604_800), ("36500d", 3_153_600_000)]
        {
            assert_eq!(seconds(text), Some(Some(expected)), "{text}");
        }
        assert_eq!([seconds("1.5h"), seconds("1h30m")], [Some(Some(5_400)); 2]);
        assert_eq!([seconds("off"), seconds("0")], [Some(None), Some(None)]);
        for bad in ["", "7", "d", "0d", "-1d", "500ms", "36501d", "1w", "99999999999d"] {
            assert_eq!(seconds(bad), None, "{bad}");
        }
    }
}
