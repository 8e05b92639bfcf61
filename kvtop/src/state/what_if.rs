//! What-if analysis of how different quorum settings (R, W and mode) would affect a keyspace, given
//! the current node states.

use super::{Cluster, Millis};
use proto::v1::{Mode, QuorumMeaning};

/// The effects of a keyspace's current quorum settings and of the suggested alternatives.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QuorumOptions {
    pub keyspace: String,
    /// The availability under each evaluated quorum setting. The first entry is the current
    /// setting.
    pub all: Vec<QuorumMeaning>,
}

/// Returns the alternative (R, W, mode) quorum settings to compare with the current setting. The
/// candidates are:
///
/// - majority quorums
/// - R=1, W=N
/// - R=N, W=1
/// - R=1, W=1
/// - the current R and W with the opposite mode (strict or sloppy)
///
/// Duplicates and the current setting are omitted.
pub fn alternative_quorum_settings(now: &QuorumMeaning) -> Vec<(u32, u32, Mode)> {
    let (n, majority) = (now.n.max(1), now.n / 2 + 1);
    let other = if now.mode() == Mode::Strict { Mode::Sloppy } else { Mode::Strict };
    let candidates = [
        (majority, majority, now.mode()),
        (1, n, now.mode()),
        (n, 1, now.mode()),
        (1, 1, now.mode()),
        (now.r, now.w, other),
    ];
    let mut found = vec![(now.r, now.w, now.mode())];
    for it in candidates {
        if !found.contains(&it) {
            found.push(it);
        }
    }
    found.split_off(1)
}

/// Returns the user-facing name of a quorum mode.
pub fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Strict => "strict",
        Mode::Linearizable => "linearizable",
        Mode::Sloppy | Mode::Unspecified => "sloppy",
    }
}

impl Cluster {
    /// Stores the availability of a keyspace under its current and alternative quorum settings.
    pub fn set_quorum_options(&mut self, options: QuorumOptions, now: Millis) {
        self.details.quorum_options = Some((options, now));
    }

    /// Returns the availability of `keyspace` under each evaluated quorum setting, starting with
    /// the current setting. Returns `None` if the data is missing or stale.
    pub fn quorum_options(&self, keyspace: &str, now: Millis) -> Option<&[QuorumMeaning]> {
        let options = self.if_fresh(self.details.quorum_options.as_ref(), now)?;
        (options.keyspace == keyspace).then_some(&options.all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternatives_exclude_current_settings() {
        let now =
            |n, r, w| QuorumMeaning { n, r, w, mode: Mode::Strict.into(), ..Default::default() };
        let of = |n, r, w| alternative_quorum_settings(&now(n, r, w));
        let strict = Mode::Strict;
        assert_eq!(
            of(3, 2, 2),
            [(1, 3, strict), (3, 1, strict), (1, 1, strict), (2, 2, Mode::Sloppy)]
        );
        assert_eq!(of(1, 1, 1), [(1, 1, Mode::Sloppy)]);
        assert_eq!(of(5, 3, 5).len(), 5);
    }
}
