//! What an operator can have done to the cluster, and the command of kvctl that does the same.

use crate::state::mode_word;
use proto::shell::quoted;
use proto::v1::change::Change as Wanted;
use proto::v1::{NewMember, Plan, RemoveNode, ReplaceNode, SetKeyspace, SetNode};

/// One thing to be done.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminAction {
    /// What the cluster makes a plan of first.
    Change(Wanted),
    /// Whether a node takes client requests.
    Serving { node: String, on: bool },
    /// Whether an operation moves copies.
    Moving { op: String, on: bool },
    /// A node's copies are compared with those of the others.
    Repair { node: String },
}

impl AdminAction {
    /// The command that does the same.
    pub fn command(&self) -> String {
        match self {
            Self::Change(wanted) => of_change(wanted),
            Self::Serving { node, on: true } => format!("kvctl nodes undrain {}", quoted(node)),
            Self::Serving { node, on: false } => format!("kvctl nodes drain {}", quoted(node)),
            Self::Moving { op, on: true } => format!("kvctl ops resume {}", quoted(op)),
            Self::Moving { op, on: false } => format!("kvctl ops pause {}", quoted(op)),
            Self::Repair { node } => format!("kvctl repair start --node {}", quoted(node)),
        }
    }

    /// What it does, where no plan says so.
    pub fn effects(&self) -> &'static [&'static str] {
        match self {
            Self::Change(_) => &[],
            Self::Serving { on: true, .. } => &["it takes requests of clients again"],
            Self::Serving { on: false, .. } => &[
                "it finishes the requests it has and takes no new ones of clients",
                "it stays a replica: its copies are read and written as before",
            ],
            Self::Moving { on: true, .. } => &["copies move again"],
            Self::Moving { on: false, .. } => &[
                "copies stop moving until it is resumed; nothing is lost",
                "old homes go on to serve, and writes reach old and new ones",
            ],
            Self::Repair { .. } => &[
                "its copies are compared with those of the others, and what differs is made equal",
                "no value is lost; it costs reads on every disk that is involved",
            ],
        }
    }

    /// Name of the node, keyspace or operation that it is about; empty: of all.
    pub fn whom(&self) -> &str {
        match self {
            Self::Change(wanted) => match wanted {
                Wanted::Remove(RemoveNode { node, .. })
                | Wanted::Replace(ReplaceNode { node, .. })
                | Wanted::Set(SetNode { node, .. }) => node,
                Wanted::SetKeyspace(SetKeyspace { name, .. }) | Wanted::DropKeyspace(name) => name,
                Wanted::Undo(op) | Wanted::Cancel(op) => op,
                _ => "",
            },
            Self::Serving { node, .. } | Self::Repair { node } => node,
            Self::Moving { op, .. } => op,
        }
    }
}

fn of_change(wanted: &Wanted) -> String {
    let dead = |dead: bool| if dead { " --dead" } else { "" };
    match wanted {
        Wanted::Add(NewMember { name, address, zone, .. }) => {
            let add = format!("kvctl nodes add {}={}", quoted(name), quoted(address));
            if zone == "default" { add } else { format!("{add} --zone {}", quoted(zone)) }
        }
        Wanted::Remove(remove) => {
            format!("kvctl nodes remove {}{}", quoted(&remove.node), dead(remove.dead))
        }
        Wanted::Replace(replace) => {
            let NewMember { name, address, .. } = replace.with.clone().unwrap_or_default();
            let [node, name, address] = [&replace.node, &name, &address].map(|it| quoted(it));
            format!("kvctl nodes replace {node} --with {name}={address}{}", dead(replace.dead))
        }
        Wanted::Set(set) => {
            let weight = set.weight.unwrap_or(1);
            format!("kvctl nodes set {} --weight {weight}", quoted(&set.node))
        }
        Wanted::SetKeyspace(set) => {
            let (r, w) = (set.r.unwrap_or(1), set.w.unwrap_or(1));
            let command = format!("kvctl quorum set -k {} --r {r} --w {w}", quoted(&set.name));
            format!("{command} --mode {}", mode_word(set.mode()))
        }
        Wanted::DropKeyspace(name) => format!("kvctl keyspaces delete {}", quoted(name)),
        Wanted::Undo(op) => format!("kvctl plan create --undo {}", quoted(op)),
        Wanted::Cancel(op) => format!("kvctl ops cancel {}", quoted(op)),
        // Of the others kvtop makes only this.
        _ => "kvctl rebalance".into(),
    }
}

/// What lacks words of the operator before it can be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Form {
    /// A node more, in one of these zones.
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
    /// What is to be typed.
    pub fn asks(&self) -> String {
        match self {
            Self::Add { zones } if zones.len() > 1 => {
                let zones = zones.join(", ");
                format!("the new node, running and blank: NAME=HOST:PORT ZONE; zones are {zones}")
            }
            Self::Add { .. } | Self::Replace { .. } => {
                "the new node, running and blank: NAME=HOST:PORT".into()
            }
            Self::Weight { .. } => {
                "its weight, 1 or more: twice the weight, twice the share".into()
            }
        }
    }

    /// What is to be done, by what was typed.
    ///
    /// # Errors
    /// In words, if that is not what was asked for.
    pub fn filled(&self, text: &str) -> Result<AdminAction, String> {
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
                let zone = zone.ok_or("expected its zone behind the address")?.to_owned();
                Wanted::Add(NewMember { zone, ..member })
            }
            Self::Replace { node, dead } => Wanted::Replace(ReplaceNode {
                node: node.clone(),
                with: Some(member()?),
                dead: *dead,
            }),
            Self::Weight { node } => {
                let weight = text.trim().parse().ok().filter(|weight: &u32| *weight > 0);
                let weight = weight.ok_or("expected a number of 1 or more")?;
                Wanted::Set(SetNode {
                    node: node.clone(),
                    weight: Some(weight),
                    ..Default::default()
                })
            }
        }))
    }
}

/// What the cluster is asked.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// What a change would do. Nothing is changed.
    Plan(Wanted),
    /// To do what the plan says, if that is still what would be done.
    Apply(Box<Plan>),
    /// What needs no plan.
    Do(AdminAction),
}

/// What comes of it.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Planned(Box<Plan>),
    /// The cluster is no more what the plan was made for, and nothing was changed. The same anew.
    Stale(Box<Plan>),
    /// Done, or begun.
    Done(String),
    /// What went wrong, why, what is changed, what to do.
    Failed(Vec<String>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_takes_what_it_asks_for_and_names_the_command() {
        let replace = Form::Replace { node: "n 7".into(), dead: true };
        let action = replace.filled(" n16=10.0.1.16:7400 ").unwrap();
        let command = "kvctl nodes replace 'n 7' --with n16=10.0.1.16:7400 --dead";
        assert_eq!((action.command().as_str(), action.whom()), (command, "n 7"));
        for wrong in ["", "n16", "=h:1", "n16=h", "n16=:7400", "n16=h:port"] {
            assert!(replace.filled(wrong).is_err(), "{wrong}");
        }
        let add = |zones: &[&str], text: &str| {
            let zones = zones.iter().map(|zone| (*zone).to_owned()).collect();
            Form::Add { zones }.filled(text).map(|action| action.command())
        };
        let command = || Ok("kvctl nodes add n4=h:1 --zone b".to_owned());
        assert_eq!(add(&["a", "b"], "n4=h:1 b"), command());
        assert_eq!(add(&["b"], "n4=h:1"), command());
        assert_eq!(add(&["default"], "n4=h:1"), Ok("kvctl nodes add n4=h:1".to_owned()));
        assert!(add(&["a", "b"], "n4=h:1").is_err(), "where it is, nobody knows");
        let weight = Form::Weight { node: "n1".into() };
        assert!(weight.filled("0").is_err() && weight.filled("-1").is_err());
        assert_eq!(weight.filled("2").unwrap().command(), "kvctl nodes set n1 --weight 2");
    }
}
