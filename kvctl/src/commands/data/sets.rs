//! Implements `sadd`, `srem` and `smembers`. A set is stored as a key group with one key per
//! member.

mod change;
mod set;

use super::scan::{Listing, ScanFilter};
use crate::args::format::Format;
use crate::args::{WriteQuorum, parse_ttl};
use crate::command::{CHANGE_KEYS, Properties, READ_KEYS, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::Table;
use crate::output::{self, CommandResult, Envelope, Schema};
use change::{SetAction, SetChange};
use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use set::Set;
use std::ffi::OsString;
use std::path::PathBuf;

const SCHEMA: Schema = Schema::enveloped::<Vec<Member>>("kvctl.smembers/v1");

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

/// Add members to a set
#[derive(Debug, Args)]
#[command(after_help = "\
A set is a key group: each member is stored as the key SET/MEMBER with an empty value, in a keyspace
created with --group-by /. If a member is added and removed concurrently, the add wins.

Examples:
  kvctl keyspaces create sets --group-by /
  kvctl -k sets sadd tags red green
  kvctl -k sets sadd online ann --ttl 5m
  kvctl -k sets smembers tags -o raw | kvctl -k sets sadd colors --file -")]
pub(crate) struct SaddArgs {
    #[command(flatten)]
    pub members: SetMemberArgs,
    /// Time to live of the added members, such as 30m or 7d. Use 0 for no expiry [default: the
    /// keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

/// Arguments that specify a set and a list of members. The members can also be read from a file.
#[derive(Debug, Args)]
pub(crate) struct SetMemberArgs {
    /// Name of the set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// Members to add or remove, taken literally without decoding
    #[arg(value_name = "MEMBER", required_unless_present_any = ["member_b64", "file"])]
    pub members: Vec<OsString>,
    /// Base64-encoded member; may be repeated
    #[arg(long, value_name = "BASE64")]
    pub member_b64: Vec<String>,
    /// Read members from this file, one per line. Empty lines are skipped. Use `-` for stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

impl Run for SaddArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[change::ADD_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let set = Set::find(settings, connection, &self.members.set).await?;
        let keys = set.read_member_keys(self.members).await?;
        if keys.contains(set.prefix()) {
            return Err(Failure::usage("a set member must not be empty")
                .why("an empty argument often comes from an unset shell variable")
                .state("nothing was sent"));
        }
        let what = SetAction::Add { ttl_ms: self.ttl };
        SetChange { settings, connection, set, action: what, quorum: self.quorum }.apply(keys).await
    }
}

/// Remove members from a set, ignoring any that are not in it
#[derive(Debug, Args)]
#[command(after_help = "\
Removing a member that is not in the set is not an error.

Examples:
  kvctl -k sets srem tags red green")]
pub(crate) struct SremArgs {
    #[command(flatten)]
    pub members: SetMemberArgs,
    /// Succeed if a member is not in the set, which is the default
    #[arg(id = "if_exists", long = "if-exists")]
    _if_exists: bool,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

impl Run for SremArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[change::REMOVE_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let set = Set::find(settings, connection, &self.members.set).await?;
        let keys = set.read_member_keys(self.members).await?;
        SetChange { settings, connection, set, action: SetAction::Remove, quorum: self.quorum }
            .apply(keys)
            .await
    }
}

/// List the members of a set in sorted order
#[derive(Debug, Args)]
#[command(after_help = "\
Prints one member per line, in byte order. Non-printable bytes are escaped as \\xNN and a backslash
as \\\\. Use -o raw to print members without escaping.

Examples:
  kvctl -k sets smembers tags
  kvctl -k sets smembers tags | wc -l
  kvctl -k sets exists tags/red && echo member")]
pub(crate) struct SmembersArgs {
    /// Name of the set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// Maximum number of members to list [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

impl Run for SmembersArgs {
    const PROPERTIES: Properties = READ_KEYS.printing(&[
        Format::Table,
        Format::Json,
        Format::Jsonl,
        Format::Name,
        Format::Name0,
        Format::Raw,
    ]);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let set = Set::find(settings, connection, &self.set).await?;
        let filter =
            ScanFilter { prefix: set.prefix().clone(), keys_only: true, ..ScanFilter::default() };
        let mut listing = Listing::new(settings, connection, filter);
        let items = listing.collect(self.limit.unwrap_or(u32::MAX)).await?;
        let members: Vec<&[u8]> = items.iter().map(|item| set.member(&item.key)).collect();
        if settings.format == Format::Raw {
            let lines: Vec<u8> = members.iter().flat_map(|it| [it, &b"\n"[..]].concat()).collect();
            output::write(&lines)?;
            return listing.finish().await;
        }
        let listed: Vec<Member> = members.iter().map(|member| Member::from_bytes(member)).collect();
        let answer = CommandResult {
            names: members.iter().map(|member| member.to_vec()).collect(),
            envelope: &Envelope::without_cluster(SCHEMA.name, listed)
                .with_truncation(listing.is_truncated()),
            heading: String::new(),
            table: Table::new(&[]),
        };
        // Print no header, because a reader of the lines would mistake it for a member.
        let format = if settings.format == Format::Table { Format::Name } else { settings.format };
        answer.print(&Settings { format, ..settings.clone() })?;
        listing.finish().await
    }
}
