//! Admin actions and their equivalent kvctl commands.

use crate::state::mode_name;
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{NewMember, Plan, RemoveNode, ReplaceNode, SetKeyspace, SetNode};

/// An administrative action on the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminAction {
    /// A change that the cluster must plan before it is applied.
    Change(ChangeKind),
    /// Undrains `node` if `on` is `true`, or drains it if `on` is `false`.
    SetServing { node: String, on: bool },
    /// Resumes the data transfers of operation `op` if `on` is `true`, or pauses them if `on` is
    /// `false`.
    SetTransferring { op: String, on: bool },
    /// Starts anti-entropy between a node and its peers.
    Repair { node: String },
}

impl AdminAction {
    /// Returns the equivalent kvctl command.
    pub fn equivalent_command(&self) -> String {
        match self {
            Self::Change(change) => format_change_command(change),
            Self::SetServing { node, on: true } => format!("kvctl nodes undrain {}", quoted(node)),
            Self::SetServing { node, on: false } => format!("kvctl nodes drain {}", quoted(node)),
            Self::SetTransferring { op, on: true } => format!("kvctl ops resume {}", quoted(op)),
            Self::SetTransferring { op, on: false } => format!("kvctl ops pause {}", quoted(op)),
            Self::Repair { node } => format!("kvctl repair start --node {}", quoted(node)),
        }
    }

    /// Returns the lines that describe the action's effects in the confirmation dialog. Returns an
    /// empty list for actions that require a plan, because the dialog shows the plan instead.
    pub fn effects(&self) -> &'static [&'static str] {
        match self {
            Self::Change(_) => &[],
            Self::SetServing { on: true, .. } => &["the node accepts client requests again"],
            Self::SetServing { on: false, .. } => &[
                "the node finishes requests in flight and rejects new client requests",
                "it remains a replica and still serves reads and writes from peers",
            ],
            Self::SetTransferring { on: true, .. } => &["data transfers resume"],
            Self::SetTransferring { on: false, .. } => &[
                "transfers stop until the operation is resumed; no data is lost",
                "the old replicas keep serving, and writes go to both old and new replicas",
            ],
            Self::Repair { .. } => &[
                "the node's data is compared with its peers' and differences are repaired",
                "no values are lost; this causes disk reads on every node involved",
            ],
        }
    }

    /// Returns the name of the node, keyspace or operation that the action affects, or an empty
    /// string for a cluster-wide action.
    pub fn target(&self) -> &str {
        match self {
            Self::Change(change) => match change {
                ChangeKind::Remove(RemoveNode { node, .. })
                | ChangeKind::Replace(ReplaceNode { node, .. })
                | ChangeKind::Set(SetNode { node, .. }) => node,
                ChangeKind::SetKeyspace(SetKeyspace { name, .. })
                | ChangeKind::DropKeyspace(name) => name,
                ChangeKind::Undo(op) | ChangeKind::Cancel(op) => op,
                _ => "",
            },
            Self::SetServing { node, .. } | Self::Repair { node } => node,
            Self::SetTransferring { op, .. } => op,
        }
    }
}

fn format_change_command(change: &ChangeKind) -> String {
    let dead = |dead: bool| if dead { " --dead" } else { "" };
    match change {
        ChangeKind::Add(NewMember { name, address, zone, .. }) => {
            let add = format!("kvctl nodes add {}={}", quoted(name), quoted(address));
            if zone.is_empty() { add } else { format!("{add} --zone {}", quoted(zone)) }
        }
        ChangeKind::Remove(remove) => {
            format!("kvctl nodes remove {}{}", quoted(&remove.node), dead(remove.dead))
        }
        ChangeKind::Replace(replace) => {
            let NewMember { name, address, .. } = replace.with.clone().unwrap_or_default();
            let [node, name, address] = [&replace.node, &name, &address].map(|it| quoted(it));
            format!("kvctl nodes replace {node} --with {name}={address}{}", dead(replace.dead))
        }
        ChangeKind::Set(set) => {
            let weight = set.weight.unwrap_or(1);
            format!("kvctl nodes set {} --weight {weight}", quoted(&set.node))
        }
        ChangeKind::SetKeyspace(set) => {
            let (r, w) = (set.r.unwrap_or(1), set.w.unwrap_or(1));
            let command = format!("kvctl quorum set -k {} --r {r} --w {w}", quoted(&set.name));
            format!("{command} --mode {}", mode_name(set.mode()))
        }
        ChangeKind::DropKeyspace(name) => format!("kvctl keyspaces delete {}", quoted(name)),
        ChangeKind::Undo(op) => format!("kvctl plan create --undo {}", quoted(op)),
        ChangeKind::Cancel(op) => format!("kvctl ops cancel {}", quoted(op)),
        // Rebalance is the only other change that kvtop submits.
        _ => "kvctl rebalance".into(),
    }
}

/// A prompt for the arguments that an action needs from the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Form {
    /// Prompts for the name, address and zone of a new node. `zones` lists the cluster's existing
    /// zones.
    Add {
        zones: Vec<String>,
    },
    Replace {
        node: String,
        dead: bool,
    },
    Weight {
        node: String,
    },
}

impl Form {
    /// Returns the prompt text.
    pub fn prompt(&self) -> String {
        match self {
            Self::Add { zones } if zones.len() > 1 => {
                let zones = zones.join(", ");
                format!("new node (running, empty): NAME=HOST:PORT ZONE; existing zones: {zones}")
            }
            Self::Add { .. } | Self::Replace { .. } => {
                "new node (running, empty): NAME=HOST:PORT".into()
            }
            Self::Weight { .. } => {
                "new weight (1 or more); a node's share is proportional to its weight".into()
            }
        }
    }

    /// Parses the user's input into an action.
    ///
    /// # Errors
    ///
    /// Returns a message if the input does not have the expected format.
    pub fn parse_input(&self, text: &str) -> Result<AdminAction, String> {
        let mut words = text.split_whitespace();
        let (first, zone) = (words.next().unwrap_or_default(), words.next());
        let member = || {
            let (name, address) = first.split_once('=').unwrap_or_default();
            let port = address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>()));
            match port {
                Some((host, Ok(_))) if !name.is_empty() && !host.is_empty() => {
                    let (name, address) = (name.to_owned(), address.to_owned());
                    Ok(NewMember { name, address, ..Default::default() })
                }
                _ => Err("expected NAME=HOST:PORT, such as n4=10.0.1.4:7400".to_owned()),
            }
        };
        Ok(AdminAction::Change(match self {
            Self::Add { zones } => {
                let only = zones.first().filter(|_| zones.len() == 1);
                let zone = zone.or(only.map(String::as_str));
                let member = member()?;
                let zone = zone.ok_or("expected a zone after the address")?;
                // The equivalent command omits --zone only in a cluster that does not use zones.
                let is_implied = zone == "default" && *zones == ["default"];
                let zone = if is_implied { String::new() } else { zone.to_owned() };
                ChangeKind::Add(NewMember { zone, ..member })
            }
            Self::Replace { node, dead } => ChangeKind::Replace(ReplaceNode {
                node: node.clone(),
                with: Some(member()?),
                dead: *dead,
            }),
            Self::Weight { node } => {
                let weight = text.trim().parse().ok().filter(|weight: &u32| *weight > 0);
                let weight = weight.ok_or("invalid weight: expected an integer of at least 1")?;
                ChangeKind::Set(SetNode {
                    node: node.clone(),
                    weight: Some(weight),
                    ..Default::default()
                })
            }
        }))
    }
}

/// An admin request to the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminRequest {
    /// Computes the plan for a change without applying it.
    Plan(ChangeKind),
    /// Applies a plan, unless the cluster has changed since the plan was computed.
    Apply(Box<Plan>),
    /// Performs an action that needs no plan.
    Perform(AdminAction),
}

/// The outcome of an admin request.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminResponse {
    Planned(Box<Plan>),
    /// The plan was out of date, so nothing was changed. Contains a new plan for the same change.
    Stale(Box<Plan>),
    /// The action completed or was started. Contains the message to display.
    Done(String),
    /// The request failed. Contains the lines to display: the error, its cause, the resulting state
    /// and a suggested next step.
    Failed(Vec<String>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_validates_input_and_builds_the_command() {
        let replace = Form::Replace { node: "n 7".into(), dead: true };
        let action = replace.parse_input(" n16=10.0.1.16:7400 ").unwrap();
        let command = "kvctl nodes replace 'n 7' --with n16=10.0.1.16:7400 --dead";
        assert_eq!((action.equivalent_command().as_str(), action.target()), (command, "n 7"));
        for invalid in ["", "n16", "=h:1", "n16=h", "n16=:7400", "n16=h:port"] {
            assert!(replace.parse_input(invalid).is_err(), "{invalid}");
        }
        let add = |zones: &[&str], text: &str| {
            let zones = zones.iter().map(|zone| (*zone).to_owned()).collect();
            Form::Add { zones }.parse_input(text).map(|action| action.equivalent_command())
        };
        let command = || Ok("kvctl nodes add n4=h:1 --zone b".to_owned());
        assert_eq!(add(&["a", "b"], "n4=h:1 b"), command());
        assert_eq!(add(&["b"], "n4=h:1"), command());
        assert_eq!(add(&["default"], "n4=h:1"), Ok("kvctl nodes add n4=h:1".to_owned()));
        assert!(add(&["a", "default"], "n4=h:1 default").unwrap().ends_with("--zone default"));
        assert!(add(&["a", "b"], "n4=h:1").is_err(), "the zone is ambiguous");
        let weight = Form::Weight { node: "n1".into() };
        assert!(weight.parse_input("0").is_err() && weight.parse_input("-1").is_err());
        assert_eq!(
            weight.parse_input("2").unwrap().equivalent_command(),
            "kvctl nodes set n1 --weight 2"
        );
    }
}
