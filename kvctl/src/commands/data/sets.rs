//! Implements `sadd`, `srem` and `smembers`. A set is stored as a key group with one key per
//! member.

mod change;
mod set;

use super::scan::{Listing, ScanFilter};
use crate::args::format::Format;
use crate::args::{SaddArgs, SmembersArgs, SremArgs};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::Table;
use crate::output::{self, CommandResult, Envelope};
use change::{SetAction, SetChange};
use schemars::JsonSchema;
use serde::Serialize;
use set::Set;

pub(crate) use change::SetChangeOutput;

/// The JSON output for one member of a set.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Member {
    /// The member as text, or null if it is not UTF-8.
    member: Option<String>,
    member_b64: String,
}

impl Member {
    fn from_bytes(member: &[u8]) -> Self {
        Self { member: key::to_json_text(member), member_b64: crate::encoding::to_base64(member) }
    }
}

pub(crate) async fn add(
    settings: &Settings,
    connection: &Connection,
    args: SaddArgs,
) -> Result<Exit, Failure> {
    let set = Set::find(settings, connection, &args.members.set).await?;
    let keys = set.read_member_keys(args.members).await?;
    if keys.contains(set.prefix()) {
        return Err(Failure::usage("a set member must not be empty")
            .why("an empty argument often comes from an unset shell variable")
            .state("nothing was sent"));
    }
    let what = SetAction::Add { ttl_ms: args.ttl };
    SetChange { settings, connection, set, action: what, quorum: args.quorum }.apply(keys).await
}

pub(crate) async fn remove(
    settings: &Settings,
    connection: &Connection,
    args: SremArgs,
) -> Result<Exit, Failure> {
    let set = Set::find(settings, connection, &args.members.set).await?;
    let keys = set.read_member_keys(args.members).await?;
    SetChange { settings, connection, set, action: SetAction::Remove, quorum: args.quorum }
        .apply(keys)
        .await
}

pub(crate) async fn list(
    settings: &Settings,
    connection: &Connection,
    args: SmembersArgs,
) -> Result<Exit, Failure> {
    let set = Set::find(settings, connection, &args.set).await?;
    let filter =
        ScanFilter { prefix: set.prefix().clone(), keys_only: true, ..ScanFilter::default() };
    let mut listing = Listing::new(settings, connection, filter);
    let items = listing.collect(args.limit.unwrap_or(u32::MAX)).await?;
    let members: Vec<&[u8]> = items.iter().map(|item| set.member(&item.key)).collect();
    if settings.format == Format::Raw {
        let lines: Vec<u8> = members.iter().flat_map(|it| [it, &b"\n"[..]].concat()).collect();
        output::write(&lines)?;
        return listing.finish().await;
    }
    let listed: Vec<Member> = members.iter().map(|member| Member::from_bytes(member)).collect();
    let answer = CommandResult {
        names: members.iter().map(|member| member.to_vec()).collect(),
        envelope: &Envelope::without_cluster("kvctl.smembers/v1", listed)
            .with_truncation(listing.is_truncated()),
        heading: String::new(),
        table: Table::new(&[]),
    };
    // Print no header, because a reader of the lines would mistake it for a member.
    let format = if settings.format == Format::Table { Format::Name } else { settings.format };
    answer.print(&Settings { format, ..settings.clone() })?;
    listing.finish().await
}
