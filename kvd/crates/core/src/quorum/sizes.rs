//! The replication factor (N) and quorum size (R or W) of a single request.

/// The replication factor of a key and the quorum that a request must reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    /// The replication factor, N.
    pub n: u8,
    /// The number of replicas that must respond: R for a get, W for a put.
    pub needed: u8,
}

/// The error returned when R or W is outside 1..=N.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid quorum {name}={asked}: must be between 1 and N={n}")]
pub struct QuorumError {
    name: &'static str,
    asked: u32,
    n: u8,
}

impl Quorum {
    /// Validates a request's quorum size and creates the `Quorum`. Uses `requested` if it is set,
    /// and the keyspace's `default` otherwise. `name` is the label for error messages: "R" or "W".
    pub fn new(
        n: u8,
        name: &'static str,
        requested: Option<u32>,
        default: u8,
    ) -> Result<Self, QuorumError> {
        let requested = requested.unwrap_or(u32::from(default));
        match u8::try_from(requested) {
            Ok(needed) if (1..=n).contains(&needed) => Ok(Self { n, needed }),
            _ => Err(QuorumError { name, asked: requested, n }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_must_be_between_one_and_n() {
        let of = |requested| Quorum::new(3, "W", requested, 2).map(|q| q.needed);
        assert_eq!((of(None), of(Some(1)), of(Some(3))), (Ok(2), Ok(1), Ok(3)));
        assert_eq!(
            of(Some(4)).unwrap_err().to_string(),
            "invalid quorum W=4: must be between 1 and N=3"
        );
        assert!(of(Some(0)).is_err() && of(Some(256 + 2)).is_err());
    }
}
