//! Tests for Redis database mappings in backups.

use super::{assert_contains, create_backup, run_kvctl, run_kvctl_ok};
use tests::eventually;
use tests::process::{Cluster, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis, redis_address};
use tests::topology::{assert_exit_code, parse_json_output};

fn list_mappings(cluster: &Cluster) -> Vec<serde_json::Value> {
    let listing = parse_json_output(run_kvctl_ok(cluster, "redis list -o json").as_bytes());
    listing["data"].as_array().unwrap().clone()
}

#[test]
fn restore_recreates_redis_mappings_whose_numbers_are_free() {
    let dir = tempfile::tempdir().unwrap();
    let original = {
        let cluster = Cluster::start(3);
        create_database(&cluster, 0, "--mode linearizable", "--scripts --non-atomic-multi");
        create_database(&cluster, 1, "--conflicts newest", "--weak-conditions");
        run_kvctl_ok(&cluster, "put -k db0 cart apples");
        create_backup(&cluster, dir.path(), &[]);
        list_mappings(&cluster)
    };
    let cluster = Cluster::start_with(3, enable_redis);
    let restore = |flags: &str, exit| {
        let output =
            run_kvctl(&cluster, &format!("backup restore {} {flags}", dir.path().display()));
        assert_exit_code(&output, exit);
        output.stderr
    };
    assert_contains(&restore("--dry-run", 0), "Redis database 0 would be mapped to db0");
    assert_contains(&restore("--yes -k db1 --into copy", 0), "redis map 1 copy --weak-conditions");
    assert!(list_mappings(&cluster).is_empty());

    eventually("database 1 to be mapped", || {
        run_kvctl(&cluster, "redis map 1 copy --yes").status.success().then_some(())
    });
    let occupied = list_mappings(&cluster).remove(0);
    let printed = restore("--yes", 12);
    assert_contains(&printed, "mapped Redis database 0");
    assert_contains(&printed, "the database is mapped to keyspace copy");
    assert_contains(&printed, "redis map 1 db1 --weak-conditions");
    for node in &cluster.nodes {
        let mut client = RedisClient::connect(redis_address(node));
        eventually("the mapping to propagate", || {
            (client.run("GET cart") == "apples").then_some(())
        });
    }
    assert_eq!(list_mappings(&cluster), [original[0].clone(), occupied]);

    // A restore does not change the mappings of an existing keyspace.
    eventually("database 1 to be unmapped", || {
        run_kvctl(&cluster, "redis unmap 1 --yes").status.success().then_some(())
    });
    let printed = restore("--yes", 12);
    assert_contains(&printed, "redis map 1 db1 --weak-conditions");
    assert!(!to_string_lossy(&printed).contains("Redis database 0"));
    assert_eq!(list_mappings(&cluster), [original[0].clone()]);
}

#[test]
fn applying_a_topology_file_keeps_redis_mappings() {
    let (cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    create_database(&cluster, 0, "--conflicts newest", "--weak-conditions");
    let before = list_mappings(&cluster);
    let (file, plan) = (dir.path().join("topology.toml"), dir.path().join("plan.json"));
    let topology = "[[keyspaces]]\nname = 'default'\n[[keyspaces]]\nname = 'db0'\nttl = '1h'\n";
    std::fs::write(&file, topology).unwrap();
    let (file, plan) = (file.display(), plan.display());
    run_kvctl_ok(&cluster, &format!("plan create --file {file} --out {plan}"));
    eventually("the plan to be applied", || {
        run_kvctl(&cluster, &format!("plan apply {plan} --yes")).status.success().then_some(())
    });
    run_kvctl_ok(&cluster, &format!("plan diff --file {file} --exit-code"));
    assert_eq!(list_mappings(&cluster), before);
}
