//! `cluster init`: creates a cluster from blank nodes.

use crate::args::{Init, Policy};
use crate::commands::cluster::nodes::{Node, table};
use crate::commands::cluster::status::cluster_line;
use crate::config::Settings;
use crate::confirm::{Question, confirm};
use crate::connection::{Connection, Kind, sort_names};
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::of_policy;
use crate::output::{Answer, Envelope};
use proto::profile::with_port;
use proto::v1::{InitClusterRequest, NewMember};

pub(crate) async fn run(settings: &Settings, args: Init) -> Result<Exit, Failure> {
    let request = request(&args)?;
    confirm(settings, question(&args, &request)).await?;
    let mut settings = settings.clone();
    if !settings.endpoints_typed {
        // The first node that responds creates the cluster. All of them must be reachable anyway.
        settings.endpoints = request.members.iter().map(|m| m.address.clone()).collect();
    }
    let mut view = Connection::unacquainted(&settings)
        .call("cluster init", Kind::Once, |_| request.clone())
        .await?;
    sort_names(&mut view);
    let nodes: Vec<Node> =
        view.nodes.iter().map(|node| Node::of(node, view.observed_at_ms)).collect();
    let answer = Answer {
        envelope: &Envelope::of_view("kvctl.cluster.init/v1", &view, nodes),
        heading: cluster_line(&view),
        table: table(&settings, view.observed_at_ms, &view.nodes),
        names: vec![view.name.clone()],
    };
    answer.print(&settings)?;
    Ok(Exit::Ok)
}

fn request(args: &Init) -> Result<InitClusterRequest, Failure> {
    let members = members(&args.members, &args.zone, &args.weight)?;
    let Policy { n, r, w, mode, compression, conflicts, ttl, ttl_max, group_by } = args.policy;
    let counts = n.is_some() || r.is_some() || w.is_some();
    let lies = compression.is_some() || group_by.is_some();
    let given =
        counts || mode.is_some() || lies || conflicts.is_some() || ttl.or(ttl_max).is_some();
    let n_usual = members.len().min(3) as u32;
    Ok(InitClusterRequest {
        name: args.name.clone(),
        default_keyspace: given.then(|| of_policy("default", &args.policy, n_usual)),
        members,
    })
}

/// Builds the new members from their names, addresses, zones and weights.
pub(crate) fn members(
    named: &[(String, String)],
    zones: &[String],
    weights: &[u32],
) -> Result<Vec<NewMember>, Failure> {
    let zones = for_each("--zone", zones, named.len(), &String::new())?;
    let weights = for_each("--weight", weights, named.len(), &0)?;
    let member = |((name, address), (zone, weight)): (&(String, String), _)| NewMember {
        name: name.clone(),
        address: with_port(address),
        zone,
        weight,
    };
    Ok(named.iter().zip(zones.into_iter().zip(weights)).map(member).collect())
}

/// Expands a flag's values to one per member. Accepts one value per member, a single value for all,
/// or none for the default.
fn for_each<T: Clone>(
    flag: &str,
    given: &[T],
    members: usize,
    usual: &T,
) -> Result<Vec<T>, Failure> {
    match given {
        [] => Ok(vec![usual.clone(); members]),
        [one] => Ok(vec![one.clone(); members]),
        many if many.len() == members => Ok(many.to_vec()),
        many => Err(Failure::usage(format!(
            "{flag} has {} values for {members} members; give one value per member, or a single \
             value for all",
            many.len()
        ))),
    }
}

fn question(args: &Init, request: &InitClusterRequest) -> Question {
    let line = |member: &NewMember| {
        let zone = if member.zone.is_empty() { "default" } else { &member.zone };
        let (name, address, weight) = (&member.name, &member.address, member.weight.max(1));
        format!("  {name}  {address}  zone {zone}  weight {weight}")
    };
    let head = format!("cluster {} with {} nodes", args.name, request.members.len());
    Question {
        what: format!("creating cluster {}", args.name),
        details: [head].into_iter().chain(request.members.iter().map(line)).collect(),
        ask: "Create this cluster?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Cluster, Command};
    use clap::Parser;

    fn requested(line: &str) -> Result<InitClusterRequest, Failure> {
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        let Command::Cluster(Cluster::Init(args)) = cli.command else { panic!("expected a cluster init command") };
        request(&args)
    }

    #[test]
    fn members_take_their_zones_and_weights_in_order() {
        let asked = requested(
            "kvctl cluster init --name p n1=a:1 n2=b n3=c:3 --zone x,y,z --weight 2 --w 3",
        );
        let asked = asked.unwrap();
        let members: Vec<_> =
            asked.members.iter().map(|m| (m.address.as_str(), m.zone.as_str(), m.weight)).collect();
        assert_eq!(members, [("a:1", "x", 2), ("b:7400", "y", 2), ("c:3", "z", 2)]);
        let keyspace = asked.default_keyspace.unwrap();
        assert_eq!((keyspace.n, keyspace.r, keyspace.w), (3, 2, 3));

        let bare = requested("kvctl cluster init --name p n1=a:1").unwrap();
        assert!(bare.default_keyspace.is_none());
        let uneven = requested("kvctl cluster init --name p n1=a:1 n2=b:1 n3=c:1 --zone x,y");
        assert_eq!(uneven.unwrap_err().exit, Exit::Usage);
    }
}
