//! Stores quarantined values in one file per keyspace. The files have the format of `kvctl dump`, so
//! that `kvctl load` can recover the values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kvd_cluster::node::Cluster;
use kvd_coordinator::value::decompress;
use kvd_core::paxos::{Lease, Register};
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::Record;
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_maintenance::repair::screening::{Quarantine, StaleCopy};
use kvd_runtime::clock;
use kvd_runtime::permissions::{create_private_dir, private_file_options};
use kvd_storage::identity::QUARANTINE_DIR;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The quarantine directory of a node.
pub(crate) struct QuarantineFiles(PathBuf);

impl QuarantineFiles {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(QUARANTINE_DIR))
    }

    fn open(&self, keyspace: &str) -> io::Result<File> {
        create_private_dir(&self.0)?;
        let path = self.0.join(format!("{keyspace}.jsonl"));
        let mut file = private_file_options().create(true).read(true).append(true).open(path)?;
        // A crash or a full disk can leave an incomplete line. Its record is still in the store.
        let mut last = *b"\n";
        file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
        if last != *b"\n" {
            writeln!(file)?;
        }
        File::open(&self.0)?.sync_all()?;
        File::open(self.0.join(".."))?.sync_all()?;
        Ok(file)
    }
}

impl Quarantine for QuarantineFiles {
    fn append(&self, cluster: &Cluster, copies: &[StaleCopy]) -> io::Result<u64> {
        let mut by_keyspace = BTreeMap::<&str, Vec<&StaleCopy>>::new();
        for copy in copies.iter().filter(|copy| !list_live_values(copy).is_empty()) {
            if let Some(keyspace) = cluster.layout.keyspace_by_id(copy.key.keyspace()) {
                by_keyspace.entry(&keyspace.name).or_default().push(copy);
            }
        }
        for (keyspace, copies) in &by_keyspace {
            let mut file = self.open(keyspace)?;
            copies.iter().try_for_each(|copy| write_lines(&mut file, cluster, copy))?;
            file.sync_all()?;
        }
        Ok(by_keyspace.values().flatten().count() as u64)
    }

    fn size_bytes(&self) -> u64 {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.metadata().ok()).map(|it| it.len()).sum()
    }

    fn path(&self) -> &Path {
        &self.0
    }
}

fn write_lines(file: &mut File, cluster: &Cluster, copy: &StaleCopy) -> io::Result<()> {
    // A load treats adjacent lines with the same context as siblings. Each copy gets its own context,
    // because the same value can be quarantined both as a hint and as a record.
    let unique = Clock::from_dots([Dot { actor: Actor(clock::random_u64()), counter: Counter(1) }]);
    let context = proto::context::to_text(&cluster.sealer.seal(&copy.key, &unique));
    for record in list_live_values(copy) {
        let Some(value) = &record.value else { continue };
        let mut line = serde_json::json!({
            "key_b64": STANDARD.encode(copy.key.bytes()),
            "value_b64": STANDARD.encode(decompress(value).map_err(io::Error::other)?),
            "context": context,
            "expires_at_ms": record.expires_at_ms.unwrap_or(0),
        });
        if let Some(name) = record.value_type.collection_name() {
            line["value_type"] = name.into();
        }
        file.write_all(format!("{line}\n").as_bytes())?;
    }
    Ok(())
}

/// Returns the values that a get would return, with their effective expiry times.
fn list_live_values(StaleCopy { key, object, .. }: &StaleCopy) -> Vec<Record> {
    if key.keyspace().is_linearizable() {
        let register = Register::from_object(object.clone());
        let expires_at_ms = register.lease().map(Lease::expires_at_ms);
        return Vec::from_iter(register.value().map(|it| Record { expires_at_ms, ..it.clone() }));
    }
    object.visible_values(clock::now_ms(), |_| 0).into_iter().map(|it| it.record).collect()
}
