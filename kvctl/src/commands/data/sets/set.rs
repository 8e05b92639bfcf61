//! Maps set members to keys.

use super::SetMemberArgs;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use bytes::Bytes;
use proto::v1::{ClusterView, Keyspace};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use tokio::io::AsyncReadExt;

/// A set, identified by the key prefix of its members: the set's name followed by the group
/// delimiter.
#[derive(Debug)]
pub(super) struct Set {
    prefix: Bytes,
    name_length: usize,
}

impl Set {
    /// Resolves a set name to its key prefix, using the keyspace's group delimiter. Fails if the
    /// keyspace does not support sets.
    pub(super) async fn find(
        settings: &Settings,
        connection: &Connection,
        name: &OsStr,
    ) -> Result<Self, Failure> {
        let delimiter =
            find_group_delimiter(&connection.fetch_metadata().await?, &settings.keyspace)?;
        Self::new(name.as_bytes(), &delimiter)
    }

    fn new(name: &[u8], delimiter: &str) -> Result<Self, Failure> {
        if name.is_empty() {
            return Err(Failure::usage("a set name must not be empty")
                .why("an empty argument often comes from an unset shell variable"));
        }
        if name.windows(delimiter.len()).any(|bytes| bytes == delimiter.as_bytes()) {
            let shown = key::to_display_string(name);
            let instead = shown.trim_matches(|c| delimiter.contains(c));
            let instead = instead.replace(delimiter, if delimiter == ":" { "-" } else { ":" });
            let message =
                format!("invalid set name {shown}: it contains the delimiter {delimiter}");
            return Err(Failure::usage(message)
                .why(format!("the first {delimiter} in a key marks the end of the set name"))
                .advice(format!("use a name without the delimiter, such as {instead}")));
        }
        Ok(Self { prefix: [name, delimiter.as_bytes()].concat().into(), name_length: name.len() })
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.prefix[..self.name_length]
    }

    /// Returns the prefix shared by the keys of all members.
    pub(super) fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// Returns the set member that `key` represents, by stripping the set's key prefix.
    pub(super) fn member<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        &key[self.prefix.len()..]
    }

    /// Returns the keys of the given members, without duplicates. Duplicates are removed because
    /// two concurrent puts of the same key would create siblings.
    pub(super) async fn read_member_keys(
        &self,
        args: SetMemberArgs,
    ) -> Result<BTreeSet<Bytes>, Failure> {
        let mut members: Vec<Vec<u8>> = args.members.into_iter().map(OsString::into_vec).collect();
        for text in &args.member_b64 {
            members.push(crate::encoding::from_base64(text)?);
        }
        if let Some(path) = &args.file {
            members.extend(split_member_lines(&read_member_file(path).await?));
        }
        let key = |member: Vec<u8>| key::validate([&self.prefix[..], &member].concat());
        members.into_iter().map(key).collect()
    }
}

/// Returns the key group delimiter of a keyspace.
fn find_group_delimiter(view: &ClusterView, name: &str) -> Result<String, Failure> {
    let keyspaces = || view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
    let has_groups = |keyspace: &&Keyspace| !keyspace.group_by.is_empty();
    let create = |name: &str| format!("kvctl keyspaces create {name} --group-by /");
    let Some(keyspace) = keyspaces().find(|keyspace| keyspace.name == name) else {
        let message = format!("keyspace {name} does not exist");
        return Err(Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", message).advice(create(name)));
    };
    if has_groups(&keyspace) {
        return Ok(keyspace.group_by.clone());
    }
    let advice = match keyspaces().find(has_groups) {
        Some(other) => {
            format!("run the command with --keyspace {}\n{}", other.name, create("NAME"))
        }
        None => format!("{}\nthen run the command with --keyspace sets", create("sets")),
    };
    Err(Failure::usage(format!("keyspace {name} does not support sets"))
        .why("sets require key groups, but this keyspace was created without --group-by")
        .advice(advice))
}

async fn read_member_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = match path.as_os_str() == "-" {
        true => tokio::io::stdin().read_to_end(&mut bytes).await.map(|_| bytes),
        false => tokio::fs::read(path).await,
    };
    read.and_then(crate::text::decode_if_marked).map_err(|error| {
        Failure::usage(format!("failed to read members from {}: {error}", path.display()))
    })
}

/// Splits the contents of a file into set members, one per line. Ignores empty lines and trailing
/// `\r` characters.
fn split_member_lines(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let lines = text.split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    lines.filter(|line| !line.is_empty()).map(<[u8]>::to_vec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::KeyspaceView;

    #[test]
    fn member_may_contain_the_delimiter_but_set_name_may_not() {
        let set = Set::new(b"tags", "/").unwrap();
        assert_eq!((set.name(), &set.prefix()[..]), (&b"tags"[..], &b"tags/"[..]));
        assert_eq!(set.member(b"tags/a/b"), b"a/b");
        let instead = |name: &[u8], delimiter| Set::new(name, delimiter).unwrap_err().details();
        for (name, delimiter, other) in [("a/b", "/", "a:b"), ("a/", "/", "a"), ("a:b", ":", "a-b")]
        {
            let explained = serde_json::to_value(instead(name.as_bytes(), delimiter)).unwrap();
            assert_eq!(
                explained["help"],
                format!("use a name without the delimiter, such as {other}")
            );
        }
    }

    #[test]
    fn each_non_empty_line_is_a_member() {
        let members: Vec<Vec<u8>> = split_member_lines(b"a\r\n\n b \n\r\nc").collect();
        assert_eq!(members, [&b"a"[..], b" b ", b"c"]);
    }

    #[test]
    fn sets_require_a_keyspace_with_key_groups() {
        let keyspace = |(name, group_by): (&str, &str)| KeyspaceView {
            keyspace: Some(Keyspace {
                name: name.into(),
                group_by: group_by.into(),
                ..Keyspace::default()
            }),
            ..KeyspaceView::default()
        };
        let keyspaces = [("default", ""), ("sets", ":")].map(keyspace).into();
        let view = ClusterView { keyspaces, ..ClusterView::default() };
        assert_eq!(find_group_delimiter(&view, "sets").unwrap(), ":");
        assert_eq!(find_group_delimiter(&view, "default").unwrap_err().exit, Exit::Usage);
        assert_eq!(find_group_delimiter(&view, "none").unwrap_err().exit, Exit::NotFound);
    }
}
