//! Tests that the tools use only the cluster and the region that the user means.

use proto::format::hex;
use std::fs;
use std::process::{Command, Output};
use tests::dev::RegionCluster;
use tests::eventually;
use tests::process::{Cluster, Kvctl, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, fetch_layout_view, parse_json_output};
use tests::tunnel::Tunnel;

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn fetch_cluster_id(cluster: &Cluster) -> String {
    hex(&fetch_layout_view(cluster, &cluster.client(0)).unwrap().cluster_id)
}

fn write_config(cluster: &Cluster, text: &str) {
    let folder = cluster.dir().join(".config/kvctl");
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("config.toml"), text).unwrap();
}

fn has_key(cluster: &Cluster, key: &str) -> bool {
    run(cluster.kvctl(&["exists", key])).status.success()
}

#[test]
fn selected_profile_overrides_the_exported_cluster() {
    // Production's TLS settings are exported too, and would make staging unreachable.
    let (production, staging) = (Cluster::start_tls_with(1, |_| {}), Cluster::start(1));
    let address = &staging.nodes[0].address;
    let profile = format!("[profiles.staging]\nendpoints = ['{address}']\nkeyspace = 'default'\n");
    write_config(&production, &profile);
    run_ok(production.kvctl(&words("put a/1 v")));
    let delete = |flags: &str| {
        production.kvctl(&words(&format!("delete --prefix a/ --confirm staging{flags}")))
    };
    for command in [
        delete(" --profile staging"),
        delete("").with_env("KVCTL_PROFILE", "staging"),
        delete(" --profile staging")
            .with_env("KVCTL_KEYSPACE", "orders")
            .with_env("KVCTL_TOKEN_FILE", "/missing/production.token"),
    ] {
        run_ok(staging.kvctl(&words("put a/1 v")));
        run_ok(command);
        assert!(has_key(&production, "a/1") && !has_key(&staging, "a/1"));
    }

    // The environment overrides a default profile, whose name therefore confirms nothing.
    write_config(&production, &format!("profile = 'staging'\n{profile}"));
    assert_exit_code(&run(delete("")), 2);
    assert!(has_key(&production, "a/1"));

    // The suggested confirmation keeps the exported cluster.
    write_config(&production, &format!("profile = 'staging'\n{profile}protected = true\n"));
    let refused = run(production.kvctl(&words("delete --prefix a/ -o json")));
    let error = parse_json_output(&refused.stderr).to_string();
    let flags = format!(" --endpoint {} --confirm staging", production.nodes[0].address);
    assert!(error.contains(&flags), "{error}");
    run_ok(production.kvctl(&words(&format!("delete --prefix a/{flags}"))));
    assert!(!has_key(&production, "a/1"));
}

#[test]
fn kvtop_shows_only_the_cluster_of_the_selected_profile() {
    let (production, staging) = (Cluster::start(2), Cluster::start(1));
    let address = &staging.nodes[0].address;
    let profiles = format!(
        "[profiles.staging]\nendpoints = ['{address}']\n[profiles.pinned]\ncluster_id = '{}'\n",
        fetch_cluster_id(&staging)
    );
    write_config(&production, &profiles);
    let show = |profile: &str| {
        let mut kvtop = Command::new(binary_path("kvtop"));
        kvtop.args(["--once", "--for", "0", "--profile", profile]).env_clear();
        kvtop.env("HOME", production.dir()).env("KVCTL_ENDPOINTS", &production.nodes[0].address);
        kvtop.output().unwrap()
    };
    let shown = to_string_lossy(&show("staging").stdout);
    assert!(shown.contains("the only node is up"), "{shown}");
    assert_exit_code(&show("pinned"), 6);
}

#[test]
fn every_confirmation_names_the_cluster() {
    let cluster = Cluster::start(1);
    let layout = fetch_layout_view(&cluster, &cluster.client(0)).unwrap();
    let (id, address) = (hex(&layout.cluster_id), &cluster.nodes[0].address);
    let named = format!("cluster {} ({id:.8}) at {address}", layout.cluster_name);
    run_ok(cluster.kvctl(&words("keyspaces create old --n 1")));
    write_config(&cluster, "profile = 'live'\n[profiles.live]\nprotected = true\n");
    for command in [
        "delete --prefix a/",
        "keyspaces create new --n 1",
        "keyspaces truncate old",
        "load -",
        "bench",
        "hints pause",
        "hints drop --for n1",
        "nodes undrain n1",
    ] {
        let refused = run(cluster.kvctl(&words(command)));
        assert_exit_code(&refused, 9);
        let error = to_string_lossy(&refused.stderr);
        assert!(error.contains(&named), "{command}: {error}");
    }
}

#[test]
fn cached_addresses_are_used_only_if_the_settings_identify_the_cluster() {
    let mut cluster = Cluster::start(3);
    let id = fetch_cluster_id(&cluster);
    run_ok(cluster.kvctl(&words("put k v --w 3")));
    let home = cluster.dir().to_owned();
    let kvctl = |endpoint: &str, command: &str| Kvctl::new(&home, endpoint, &words(command));
    // A refresh of the cache has a short timeout, but `nodes list` always fills it.
    let tunnel = Tunnel::open(&cluster.nodes[0].address);
    let unidentified = tunnel.address.clone();
    run_ok(kvctl(&unidentified, "nodes list"));
    drop(tunnel);
    assert_exit_code(&run(kvctl(&unidentified, "delete k")), 6);
    assert!(has_key(&cluster, "k"));

    let tunnel = Tunnel::open(&cluster.nodes[0].address);
    let pinned = tunnel.address.clone();
    run_ok(kvctl(&pinned, "nodes list").with_env("KVCTL_CLUSTER_ID", &id));
    drop(tunnel);
    assert_eq!(run_ok(kvctl(&pinned, "get k").with_env("KVCTL_CLUSTER_ID", &id)), b"v");
    assert_exit_code(&run(kvctl(&pinned, "delete k")), 8);

    let member = cluster.nodes[0].address.clone();
    run_ok(kvctl(&member, "nodes list"));
    cluster.nodes[0].kill();
    assert_eq!(run_ok(kvctl(&member, "get k")), b"v");
}

#[test(long)]
fn strict_keyspace_keeps_the_region_of_the_first_endpoint() {
    let cluster = RegionCluster::start(&[]);
    let (eu, us) = (cluster.addresses("eu"), cluster.addresses("us"));
    let in_eu = |command: &str| run_ok(cluster.kvctl("eu", &words(command)));
    in_eu("keyspaces create strict --mode strict --regions eu=3,us=3");
    in_eu("check --require no-ops --wait");
    in_eu("-k strict put k old --consistency each");
    in_eu("put sloppy v --consistency each");
    // `kvd dev` advertises proxies, so the layout does not reveal the region of a client address.
    let nodes = parse_json_output(&in_eu("nodes list -o json"));
    let advertised = nodes["data"][0]["address"].as_str().unwrap().to_owned();
    assert_ne!(advertised, eu[0]);
    cluster.cut_off(&["us"]);
    eventually("the cut to take effect", || {
        let each = cluster.kvctl("eu", &words("-k strict get k --consistency each"));
        (!run(each).status.success()).then_some(())
    });
    in_eu("-k strict put k new --w 3");
    let kill = |node: &str| {
        let mut kill = Command::new(binary_path("kvd"));
        kill.args(["dev", "kill", node, "--dir", "data"]).current_dir(cluster.dir());
        assert_exit_code(&kill.output().unwrap(), 0);
    };
    let through = |first: &str, command: &str| -> Output {
        run(Kvctl::new(cluster.dir(), &format!("{first},{}", us[0]), &words(command)))
    };
    kill("n1");
    // kvctl looks for another node in its region only briefly, so a get can fail under load.
    let value = eventually("a get through another node in eu", || {
        let output = through(&advertised, "-k strict get k");
        output.status.success().then_some(output.stdout)
    });
    assert_eq!(to_string_lossy(&value), "new");
    assert_exit_code(&through(&eu[0], "-k strict get k"), 5);

    kill("n2");
    kill("n3");
    for first in [&advertised, &eu[0]] {
        for command in ["get k", "put other v --blind", "incr count"] {
            let output = through(first, &format!("-k strict {command}"));
            assert!(
                !output.status.success() && !to_string_lossy(&output.stdout).contains("old"),
                "{command}: {output:?}"
            );
        }
        assert_exit_code(&through(first, "-k strict ls"), 12);
        let explained = to_string_lossy(&through(first, "-k strict get k").stderr);
        assert!(explained.contains("--allow-region-failover"), "{explained}");
        assert_eq!(through(first, "-k strict get k --allow-region-failover").stdout, b"old");
        assert_eq!(through(first, "-k strict get k --local-region us").stdout, b"old");
        assert_eq!(through(first, "get sloppy").stdout, b"v");
    }
}
