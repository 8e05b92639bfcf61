//! Parser for the cluster health rules that `kvctl check --require` accepts.

use super::units::parse_duration;
use proto::duration;
use std::fmt;
use std::time::Duration;

/// The list of valid rules, shown in the error for an unknown rule.
const RULES: &str = "healthy, ring-agreed, margin>=N, lag<TIME, checked<TIME, no-ops, safe-to-stop:NODE, safe-to-lose:REGION, \
    fault-tolerant, zone-spread, n-confirmed, disk-headroom, clocks-agreed, certs>TIME, trust-agreed, same-version, \
    gc-unblocked, resources, backup<TIME";

/// A cluster health condition that `kvctl check` evaluates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    Healthy,
    RingAgreed,
    Margin(u32),
    Lag(Duration),
    Checked(Duration),
    NoOps,
    SafeToStop(String),
    SafeToLose(String),
    Production(ProductionRule),
}

/// A condition that a cluster should meet before it is used in production.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProductionRule {
    FaultTolerant,
    ZoneSpread,
    NConfirmed,
    DiskHeadroom,
    ClocksAgreed,
    Certs(Duration),
    TrustAgreed,
    SameVersion,
    GcUnblocked,
    Resources,
    Backup(Duration),
}

impl ProductionRule {
    pub(crate) const WITHOUT_ARGUMENT: [Self; 9] = [
        Self::FaultTolerant,
        Self::ZoneSpread,
        Self::NConfirmed,
        Self::DiskHeadroom,
        Self::ClocksAgreed,
        Self::TrustAgreed,
        Self::SameVersion,
        Self::GcUnblocked,
        Self::Resources,
    ];
}

impl fmt::Display for ProductionRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FaultTolerant => f.write_str("fault-tolerant"),
            Self::ZoneSpread => f.write_str("zone-spread"),
            Self::NConfirmed => f.write_str("n-confirmed"),
            Self::DiskHeadroom => f.write_str("disk-headroom"),
            Self::ClocksAgreed => f.write_str("clocks-agreed"),
            Self::Certs(limit) => write!(f, "certs>{}", duration::format(*limit)),
            Self::TrustAgreed => f.write_str("trust-agreed"),
            Self::SameVersion => f.write_str("same-version"),
            Self::GcUnblocked => f.write_str("gc-unblocked"),
            Self::Resources => f.write_str("resources"),
            Self::Backup(limit) => write!(f, "backup<{}", duration::format(*limit)),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Production(rule) => rule.fmt(f),
            Self::Healthy => f.write_str("healthy"),
            Self::RingAgreed => f.write_str("ring-agreed"),
            Self::Margin(nodes) => write!(f, "margin>={nodes}"),
            Self::Lag(limit) => write!(f, "lag<{}", duration::format(*limit)),
            Self::Checked(limit) => write!(f, "checked<{}", duration::format(*limit)),
            Self::NoOps => f.write_str("no-ops"),
            Self::SafeToLose(region) => write!(f, "safe-to-lose:{region}"),
            Self::SafeToStop(node) => write!(f, "safe-to-stop:{node}"),
        }
    }
}

/// Parses one rule passed to `check --require`, such as `healthy` or `lag<10s`.
pub(crate) fn parse_rule(text: &str) -> Result<Rule, String> {
    let text = text.trim();
    let unknown = || format!("unknown rule; valid rules are {RULES}");
    match text {
        "healthy" => return Ok(Rule::Healthy),
        "ring-agreed" => return Ok(Rule::RingAgreed),
        "no-ops" => return Ok(Rule::NoOps),
        _ => {}
    }
    if let Some(rule) =
        ProductionRule::WITHOUT_ARGUMENT.into_iter().find(|it| it.to_string() == text)
    {
        return Ok(Rule::Production(rule));
    }
    if let Some(limit) = text.strip_prefix("certs>") {
        return parse_duration(limit).map(ProductionRule::Certs).map(Rule::Production);
    }
    if let Some(limit) = text.strip_prefix("backup<") {
        return parse_duration(limit).map(ProductionRule::Backup).map(Rule::Production);
    }
    if let Some(nodes) = text.strip_prefix("margin>=") {
        return nodes.parse().map(Rule::Margin).map_err(|_| unknown());
    }
    if let Some(limit) = text.strip_prefix("lag<") {
        return parse_duration(limit).map(Rule::Lag);
    }
    if let Some(limit) = text.strip_prefix("checked<") {
        return parse_duration(limit).map(Rule::Checked);
    }
    if let Some(region) = text.strip_prefix("safe-to-lose:").filter(|it| !it.is_empty()) {
        return Ok(Rule::SafeToLose(region.to_owned()));
    }
    match text.strip_prefix("safe-to-stop:") {
        Some(node) if !node.is_empty() => Ok(Rule::SafeToStop(node.to_owned())),
        _ => Err(unknown()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_through_parse_and_display() {
        for rule in [
            "healthy",
            "ring-agreed",
            "margin>=1",
            "lag<10s",
            "checked<15m00s",
            "no-ops",
            "safe-to-stop:n4",
        ] {
            for typed in [rule, &rule.replace("m00s", "m")] {
                assert_eq!(parse_rule(typed).unwrap().to_string(), rule);
            }
        }
        for bad in [
            "",
            "Healthy",
            "margin>1",
            "margin>=",
            "margin>=-1",
            "lag<10",
            "lag>10s",
            "safe-to-stop:",
        ] {
            assert!(parse_rule(bad).is_err(), "{bad}");
        }
        assert!(parse_rule("frobnicate").unwrap_err().contains(RULES));
    }
}
