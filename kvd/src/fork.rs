//! The `kvd fork` command, which moves a copied data directory to a separate cluster.

use crate::config::{Config, Flags, ForkFlags};
use crate::server;
use anyhow::{Context, anyhow, ensure};
use kvd_cluster::membership::fork::fork_cluster;
use kvd_cluster::node::Security;
use kvd_runtime::blocking;
use kvd_storage::disk::RealDisk;
use kvd_storage::identity::STORE_DIR;
use kvd_storage::wal::SEGMENT_BYTES;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

/// Runs the command. It opens no network connections.
pub(crate) async fn run(flags: ForkFlags) -> anyhow::Result<()> {
    let ForkFlags { data_dir, name, force, members } = flags;
    let path = data_dir.display().to_string();
    let store_dir = data_dir.join(STORE_DIR);
    ensure!(store_dir.is_dir(), "cannot fork {path}: it is not a kvd data directory");
    let addresses = BTreeMap::from_iter(members.iter().cloned());
    ensure!(addresses.len() == members.len(), "cannot fork {path}: a member is listed twice");
    // Opening the store already modifies the directory.
    ensure!(
        force.is_some(),
        "refusing to fork {path}: a fork cannot be undone, and the directory could never rejoin its \
         cluster; nothing was changed. If it is a copy, add --force=irreversible"
    );
    let config = Config::resolve(Flags { data_dir: Some(data_dir), ..Flags::default() })?;
    let open_disk = || Ok(Arc::new(RealDisk::new(&store_dir)?) as _);
    let (directory, store) = server::open_store(&config, open_disk, SEGMENT_BYTES)?;
    let security =
        Security::new(None, Default::default(), None, directory.path(), config.limits().age, None);
    let node = server::restore_node(&config, directory, store.clone(), String::new(), security)?;
    let outcome = fork_cluster(&node, &name, &addresses).await;
    // No clean shutdown is recorded, so the copy never resumes the original's incarnation.
    let closed = blocking::spawn(move || store.close()).await?;
    outcome.map_err(|reason| anyhow!("cannot fork {path}: {reason}"))?;
    closed.context("failed to close the store; check the disk and run the command again")?;
    let cluster = node.cluster().map_err(|blank| anyhow!(blank.what))?;
    Ok(writeln!(
        io::stdout(),
        "{path} is now {} of cluster {name}, id {}",
        node.name(),
        cluster.id
    )?)
}
