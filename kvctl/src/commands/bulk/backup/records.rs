//! Reads and writes backup data files, which contain compressed lines in the `kvctl dump` format. A
//! line without a value means that the key was deleted after the partition's previous data file was
//! written.

use super::files::BackupFiles;
use super::manifest::{DataFile, PartitionBackup};
use super::storage::{Draft, FileReader, describe_damage};
use crate::commands::bulk::load::{Expiry, ItemValues, LoadItem, LoadValue, SourcePosition};
use crate::context;
use crate::encoding::{from_base64, to_base64};
use crate::error::Failure;
use crate::exit::Exit;
use crate::value::compute_checksum;
use bytes::Bytes;
use proto::format::hex;
use proto::v1::Sibling;
use proto::value_type::ValueType;
use ring::digest::{self, SHA256};
use serde::Deserialize;
use serde_json::json;
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::hash::Hash;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use zstd::stream::{read, write};

/// The zstd compression level for backup data files. Level 1 is fast, and its output is a third
/// smaller than the uncompressed base64 text.
const LEVEL: i32 = 1;

#[derive(Debug, Deserialize)]
struct DataFileLine<'a> {
    key_b64: &'a str,
    value_b64: Option<&'a str>,
    context: Option<&'a str>,
    expires_at_ms: Option<u64>,
    value_type: Option<ValueType>,
}

/// A hash of a key's state, used to detect whether the key has changed since an earlier backup.
pub(super) type Fingerprint = [u8; 16];

/// Computes a key's fingerprint from its causal context and the expiry time and checksum of each
/// value. The context alone is not sufficient, because changing a TTL or partially resetting a
/// counter leaves the context unchanged.
pub(super) fn compute_fingerprint(
    context: &[u8],
    values: impl IntoIterator<Item = (u64, u32)>,
) -> Fingerprint {
    let mut values: Vec<(u64, u32)> = values.into_iter().collect();
    values.sort_unstable();
    let mut hasher = SipHasher13::new();
    (values, context).hash(&mut hasher);
    hasher.finish128().as_bytes()
}

/// A writer for one backup data file.
pub(super) struct DataFileWriter {
    out: BufWriter<write::Encoder<'static, HashingFile>>,
    path: PathBuf,
    name: String,
    has_collections: bool,
}

/// A file wrapper that counts and hashes the bytes written through it.
struct HashingFile {
    file: File,
    bytes: u64,
    hasher: digest::Context,
}

impl Write for HashingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl DataFileWriter {
    /// Creates a data file, which must not exist yet.
    pub(super) fn new(draft: &dyn Draft, name: String) -> Result<Self, Failure> {
        let (file, path) = draft.create_file(&name)?;
        let file = HashingFile { file, bytes: 0, hasher: digest::Context::new(&SHA256) };
        let created = write::Encoder::new(file, LEVEL).map(BufWriter::new);
        let out = created.map_err(|error| Failure::file(&path, &error))?;
        Ok(Self { out, path, name, has_collections: false })
    }

    /// Appends a key and its values to the data file.
    pub(super) fn write_key(
        &mut self,
        key: &[u8],
        siblings: &[Sibling],
        context: &[u8],
    ) -> Result<(), Failure> {
        let (key, context) = (to_base64(key), context::to_text(context));
        for sibling in siblings {
            let (value, mut optional) = (to_base64(&sibling.value), String::new());
            if sibling.expires_at_ms > 0 {
                optional += &format!(r#","expires_at_ms":{}"#, sibling.expires_at_ms);
            }
            if sibling.stored_type().is_collection() {
                self.has_collections = true;
                optional += &format!(r#","value_type":{}"#, json!(sibling.stored_type()));
            }
            self.write_line(format_args!(
                r#"{{"key_b64":"{key}","value_b64":"{value}","context":"{context}"{optional}}}"#
            ))?;
        }
        Ok(())
    }

    /// Appends a deletion record for a key to the data file.
    pub(super) fn write_deletion(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.write_line(format_args!(r#"{{"key_b64":"{}"}}"#, to_base64(key)))
    }

    /// Appends a [`DataFileLine`]. Callers format the JSON themselves, because base64 needs no
    /// escaping, and a serializer would spend a third of kvctl's CPU time on checking that.
    fn write_line(&mut self, line: fmt::Arguments<'_>) -> Result<(), Failure> {
        writeln!(self.out, "{line}").map_err(|error| Failure::file(&self.path, &error))
    }

    /// Finishes the file and stores it in the backup. This method blocks.
    pub(super) fn finish(self, draft: &dyn Draft) -> Result<DataFile, Failure> {
        let encoder = self.out.into_inner().map_err(io::Error::from);
        let done = encoder.and_then(write::Encoder::finish);
        let done = done.map_err(|error| Failure::file(&self.path, &error))?;
        let sha256 = hex(done.hasher.finish().as_ref());
        let file = DataFile {
            name: self.name,
            bytes: done.bytes,
            sha256,
            has_collections: self.has_collections,
        };
        draft.store_file(done.file, &file)?;
        Ok(file)
    }
}

/// The record of one key in a backup data file. A record with no values means that the key was
/// deleted.
#[derive(Debug, Default, PartialEq, Eq)]
struct KeyRecord {
    key: Bytes,
    values: Vec<Bytes>,
    context: Bytes,
    /// The expiry time of each value, where 0 means no expiry.
    expiries: Vec<u64>,
    /// The type of the first value. A collection has no siblings.
    value_type: ValueType,
}

/// An iterator over the keys of a data file.
struct KeyReader {
    lines: BufReader<read::Decoder<'static, BufReader<FileReader>>>,
    path: PathBuf,
    /// One record of lookahead, read while searching for the end of the previous key's values.
    ahead: Option<KeyRecord>,
}

impl KeyReader {
    fn open(backup: &BackupFiles, file: &DataFile) -> Result<Self, Failure> {
        let path = backup.path_of(&file.name);
        match backup.open_data_file(file).and_then(read::Decoder::new) {
            Ok(decoder) => Ok(Self { lines: BufReader::new(decoder), path, ahead: None }),
            Err(error) => Err(read_error(&path, error)),
        }
    }

    fn read_line(&mut self) -> Result<Option<KeyRecord>, Failure> {
        if self.ahead.is_some() {
            return Ok(self.ahead.take());
        }
        let mut text = String::new();
        let read = self.lines.read_line(&mut text);
        if read.map_err(|error| read_error(&self.path, error))? == 0 {
            return Ok(None);
        }
        match parse_line(&text) {
            Ok(key) => Ok(Some(key)),
            Err(reason) => Err(corrupt_file_error(&self.path).why(reason)),
        }
    }
}

fn parse_line(text: &str) -> Result<KeyRecord, String> {
    let line: DataFileLine = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let bytes = |text: &str| {
        let bytes = from_base64(text).map(Bytes::from);
        bytes.map_err(|failure| failure.summary())
    };
    let context = line.context.map_or(Ok(Bytes::new()), context::from_text);
    Ok(KeyRecord {
        key: bytes(line.key_b64)?,
        value_type: line.value_type.unwrap_or_default(),
        values: line.value_b64.map(bytes).transpose()?.into_iter().collect(),
        context: context.map_err(|failure| failure.summary())?,
        expiries: line.value_b64.map(|_| line.expires_at_ms.unwrap_or(0)).into_iter().collect(),
    })
}

fn read_error(path: &Path, error: io::Error) -> Failure {
    match describe_damage(error) {
        Ok(problem) => corrupt_file_error(path).why(problem),
        Err(unavailable) => unavailable,
    }
}

pub(super) fn corrupt_file_error(path: &Path) -> Failure {
    let message = format!("{} is corrupt", path.display());
    Failure::new(Exit::NegativeResult, "BACKUP_DAMAGED", message)
}

impl Iterator for KeyReader {
    type Item = Result<KeyRecord, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut key = match self.read_line().transpose()? {
            Ok(key) => key,
            failed => return Some(failed),
        };
        loop {
            match self.read_line() {
                Ok(Some(next)) if next.key == key.key => {
                    key.values.extend(next.values);
                    key.expiries.extend(next.expiries);
                }
                Ok(next) => {
                    self.ahead = next;
                    return Some(Ok(key));
                }
                Err(failure) => return Some(Err(failure)),
            }
        }
    }
}

/// A key of a data file and its fingerprint, or `None` if the key was deleted.
pub(super) type FingerprintedKey = (Bytes, Option<Fingerprint>);

/// Iterates over the keys of a data file. If the file is corrupt, the last item is an error.
pub(super) fn read_fingerprints(
    backup: &BackupFiles,
    file: &DataFile,
) -> Result<impl Iterator<Item = Result<FingerprintedKey, Failure>> + Send + use<>, Failure> {
    Ok(KeyReader::open(backup, file)?.map(|key| {
        let KeyRecord { key, values, context, expiries, .. } = key?;
        let checksums = values.iter().map(|value| compute_checksum(&key, value));
        let mark = compute_fingerprint(&context, expiries.into_iter().zip(checksums));
        Ok((key, (!values.is_empty()).then_some(mark)))
    }))
}

/// An iterator that yields the keys of a backed-up keyspace as input for `load`. If a key appears
/// in several data files, the newest file takes precedence.
pub(super) struct BackupItems {
    backup: BackupFiles,
    parts: std::vec::IntoIter<PartitionBackup>,
    /// The unread files of the current partition, oldest first.
    files: Vec<DataFile>,
    keys: Option<KeyReader>,
    /// Keys of the current partition that were already read from a newer data file. Records for
    /// these keys in older files are skipped. The oldest file is read last, so its keys do not need
    /// to be added.
    seen: HashSet<Bytes>,
}

impl BackupItems {
    pub(super) fn new(backup: BackupFiles, parts: Vec<PartitionBackup>) -> Self {
        let (parts, seen) = (parts.into_iter(), HashSet::new());
        Self { backup, parts, files: Vec::new(), keys: None, seen }
    }

    fn next_key(&mut self) -> Result<Option<(KeyRecord, PathBuf)>, Failure> {
        loop {
            if let Some(keys) = &mut self.keys
                && let Some(key) = keys.next()
            {
                let key = key?;
                let is_newest = match self.files.is_empty() {
                    true => !self.seen.contains(&key.key),
                    false => self.seen.insert(key.key.clone()),
                };
                if is_newest && !key.values.is_empty() {
                    return Ok(Some((key, keys.path.clone())));
                }
                continue;
            }
            if self.files.is_empty() {
                let Some(part) = self.parts.next() else { return Ok(None) };
                self.files = part.files;
                self.seen.clear();
            }
            let file = self.files.pop();
            self.keys = file.map(|file| KeyReader::open(&self.backup, &file)).transpose()?;
        }
    }
}

impl Iterator for BackupItems {
    type Item = Result<LoadItem, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let value = |(bytes, at_ms), value_type| LoadValue {
            bytes,
            value_type,
            expiry: Expiry::from_timestamp(at_ms),
        };
        let item = |(key, path): (KeyRecord, PathBuf)| LoadItem {
            source_bytes: key.values.iter().map(|value| value.len() as u64).sum(),
            key: key.key,
            values: ItemValues::InMemory(
                key.values
                    .into_iter()
                    .zip(key.expiries)
                    .map(|it| value(it, key.value_type))
                    .collect(),
            ),
            is_complete: true,
            context: Some(key.context),
            position: SourcePosition::File(path),
            unknown_fields: Vec::new(),
        };
        Some(self.next_key().transpose()?.map(item))
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest::Manifest;
    use super::super::storage;
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    type PartitionContents = BTreeMap<u8, Vec<(Vec<u8>, u64)>>;

    fn make_sibling((value, expires_at_ms): &(Vec<u8>, u64)) -> Sibling {
        let value = Bytes::copy_from_slice(value);
        Sibling { value, expires_at_ms: *expires_at_ms, ..Sibling::default() }
    }

    fn arbitrary_state() -> impl Strategy<Value = PartitionContents> {
        let value = (prop::collection::vec(any::<u8>(), 0..9), 0..3_u64);
        prop::collection::btree_map(0..9_u8, prop::collection::vec(value, 1..4), 0..9)
    }

    proptest! {
        #[test]
        fn restored_partition_matches_its_newest_file(states in prop::collection::vec(arbitrary_state(), 1..5)) {
            let folder = tempfile::tempdir().unwrap();
            let storage = storage::open(folder.path(), std::time::Duration::ZERO).unwrap();
            let draft = storage.open_writer().unwrap().begin_backup(0).unwrap();
            let (mut files, mut before) = (Vec::new(), PartitionContents::new());
            for (at, state) in states.iter().enumerate() {
                let mut file = DataFileWriter::new(&*draft, at.to_string()).unwrap();
                for (key, values) in state.iter().filter(|(key, it)| before.get(key) != Some(it)) {
                    let siblings: Vec<Sibling> = values.iter().map(make_sibling).collect();
                    file.write_key(&[*key], &siblings, &[at as u8]).unwrap();
                }
                let gone = before.keys().filter(|key| !state.contains_key(key));
                gone.for_each(|key| file.write_deletion(&[*key]).unwrap());
                files.push(file.finish(&*draft).unwrap());
                before = state.clone();
            }
            draft.commit(&Manifest::new(String::new(), String::new(), 0)).unwrap();
            let backup = BackupFiles::new(&storage, &storage::format_backup_id(0));
            let part = PartitionBackup { files: files.clone(), ..PartitionBackup::default() };
            let other = PartitionBackup { files: files[..1].to_vec(), ..PartitionBackup::default() };
            let mut found = Vec::new();
            for item in BackupItems::new(backup.clone(), vec![part, other]) {
                let LoadItem { key, values: ItemValues::InMemory(values), .. } = item.unwrap() else {
                    panic!("expected an in-memory value");
                };
                found.push((key[0], values));
            }
            let mut expected = Vec::new();
            for state in [&before, &states[0]] {
                for (key, values) in state {
                    let value = |(bytes, at_ms): &(Vec<u8>, u64)| LoadValue {
                        bytes: bytes.clone().into(),
                        expiry: Expiry::from_timestamp(*at_ms), value_type: Default::default() };
                    expected.push((*key, values.iter().map(value).collect::<Vec<_>>()));
                }
            }
            found.sort();
            expected.sort();
            prop_assert_eq!(found, expected);
            let count = |file: &DataFile| read_fingerprints(&backup, file)?.try_fold(0, |count, key| key.map(|_| count + 1));
            prop_assert_eq!(count(&files[0]).unwrap(), states[0].len());
            files[0].sha256.clear();
            let mismatch = count(&files[0]).unwrap_err();
            prop_assert!(mismatch.summary().ends_with("checksum mismatch"));
        }
    }

    #[test]
    fn fingerprint_depends_on_context_expiry_and_checksum() {
        assert_ne!(compute_fingerprint(b"c", [(0, 1)]), compute_fingerprint(b"c", [(0, 2)]));
        let mark = |context, expiries: &[u64]| {
            compute_fingerprint(context, expiries.iter().map(|at| (*at, 1)))
        };
        let one = mark(b"c", &[0, 5]);
        assert_eq!(one, mark(b"c", &[5, 0]));
        for other in [mark(b"c", &[0]), mark(b"d", &[0, 5]), mark(b"c", &[0, 6]), mark(b"c", &[])] {
            assert_ne!(one, other);
        }
    }
}
