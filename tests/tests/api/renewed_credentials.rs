//! Tests that a running kvctl command continues after its token or certificate is renewed.

use super::signals::Process;
use super::tokens::Tokens;
use rustix::process::Signal;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use tests::eventually;
use tests::pki::write_atomically;
use tests::process::{Cluster, Kvctl, make_certs, run, run_ok};

/// A streaming kvctl command whose output goes to a file.
struct Stream {
    process: Process,
    output: PathBuf,
}

impl Stream {
    fn start(kvctl: Kvctl, output: PathBuf) -> Self {
        let file = File::create(&output).unwrap();
        let mut command = kvctl.into_command();
        command.stderr(file.try_clone().unwrap()).stdout(file);
        Self { process: Process(command.spawn().unwrap()), output }
    }

    fn wait_for(&mut self, text: &str) {
        eventually(text, || {
            let status = self.process.0.try_wait().unwrap();
            let output = fs::read_to_string(&self.output).unwrap();
            assert!(status.is_none(), "kvctl has exited: {output}");
            output.contains(text).then_some(())
        });
    }
}

/// Starts `watch` and `events --follow`, calls `renew`, and checks that both report later changes.
fn assert_streams_continue(
    cluster: &Cluster,
    kvctl: impl Fn(&Cluster, &[&str]) -> Kvctl,
    renew: impl FnOnce(&Cluster),
) {
    let start = |args: &[&str]| Stream::start(kvctl(cluster, args), cluster.dir().join(args[0]));
    let (mut watch, mut events) = (start(&["watch", "k"]), start(&["events", "--follow"]));
    watch.wait_for("synced");
    events.wait_for("(n1)");

    renew(cluster);
    run_ok(cluster.kvctl(&["put", "k", "later"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "later"]));
    watch.wait_for("later");
    events.wait_for("later");
}

fn copy_file(from: &Path, to: &Path) {
    write_atomically(to, &fs::read_to_string(from).unwrap());
}

#[test]
fn streams_continue_with_a_rotated_token() {
    let tokens = Tokens::create();
    tokens.write_access_file(&["ops", "cron"]);
    let cluster = Cluster::start_tls_with(1, |node| tokens.configure(node));
    copy_file(&tokens.path("cron"), &tokens.path("current"));
    let kvctl = |cluster: &Cluster, args: &[&str]| tokens.kvctl(cluster, "current", args);
    assert_streams_continue(&cluster, kvctl, |cluster| {
        copy_file(&tokens.path("ops"), &tokens.path("current"));
        tokens.write_access_file(&["ops"]);
        run_ok(cluster.kvctl(&["certs", "reload"]));
    });
}

#[test]
fn streams_continue_with_the_certificates_of_a_new_ca() {
    let cluster =
        Cluster::start_tls_with(1, |node| node.env.push(("KVD_LOG", "info,kvd_net=debug".into())));
    let renewed = cluster.dir().join("renewed");
    make_certs(&renewed, 1, &["admin"]);
    assert_streams_continue(&cluster, Cluster::kvctl, |cluster| {
        for file in ["ca.pem", "admin.pem", "admin-key.pem", "n1.pem", "n1-key.pem"] {
            copy_file(&renewed.join(file), &cluster.dir().join("certs").join(file));
        }
        cluster.nodes[0].signal(Signal::HUP);
        let is_reloaded = || run(cluster.kvctl(&["status"])).status.success();
        eventually("the node to present its new certificate", || is_reloaded().then_some(()));
        let is_disconnected = || cluster.nodes[0].log().contains("no longer trusted");
        eventually("the node to close the old connections", || is_disconnected().then_some(()));
    });
}
