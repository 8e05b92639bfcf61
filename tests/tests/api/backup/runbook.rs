//! Runs the commands in docs/operations/undo-bad-writes.md against every kind of keyspace.

use super::s3::build_shell;
use super::{EXPIRY_TOLERANCE_MS, assert_contains, run_kvctl_ok};
use std::process::Output;
use tests::process::{Cluster, to_string_lossy};
use tests::readme::parse_code_blocks;
use tests::s3::S3Server;
use tests::topology::{assert_exit_code, parse_json_output};
use tests::{eventually, try_three_times};

const RUNBOOK: &str = include_str!("../../../../docs/operations/undo-bad-writes.md");

const KEYSPACES: [(&str, &str); 4] = [
    ("siblings", "--group-by /"),
    ("strict", "--mode strict --group-by / --ttl 9h"),
    ("newest", "--conflicts newest --group-by /"),
    ("linearizable", "--mode linearizable --group-by /"),
];

/// The original contents of each keyspace. `k` runs kvctl in that keyspace.
const ORIGINAL: &str = r#"
for key in kept overwritten deleted shortened; do k put "user/$key" old --ttl 0; done
k put session/overwritten old --ttl 2h
k put session/deleted old --ttl 3h
k sadd tags red green
if has_counters; then k incr count/changed --by 5; k incr count/deleted --by 7; fi
if has_siblings; then k put cart/pair a; k put cart/pair b --blind; fi
"#;

const BAD_DEPLOY: &str = r#"
k put user/overwritten bad
k put session/overwritten bad --ttl 0
k put user/shortened old --ttl 1h
k delete user/deleted session/deleted
k put user/added bad
k put added/group bad --ttl 1h
k srem tags red
k sadd tags blue
if has_counters; then k incr count/changed --by 100; k incr count/added; k delete count/deleted; fi
if has_siblings; then k put cart/pair c --resolve; k put user/added other --blind; fi
"#;

/// Every value of every keyspace, and the corresponding expiry times.
struct Contents {
    values: Vec<String>,
    expiries: Vec<u64>,
}

struct Site {
    cluster: Cluster,
    server: S3Server,
}

impl Site {
    #[track_caller]
    fn run(&self, script: &str) -> Output {
        let mut shell = build_shell(&self.cluster, &self.server.address(), script);
        let output = shell.env("KVCTL_TIMEOUT", "60s").output().unwrap();
        assert_exit_code(&output, 0);
        output
    }

    fn run_in_each_keyspace(&self, script: &str) {
        for (name, _) in KEYSPACES {
            self.run(&format!(
                "k() {{ kvctl -k {name} \"$@\"; }}
                 has_counters() {{ [ {name} != newest ]; }}
                 has_siblings() {{ [[ {name} = s* ]]; }}
                 {script}"
            ));
        }
    }

    fn read_contents(&self) -> Contents {
        let mut entries = Vec::new();
        for name in KEYSPACES.map(|(name, _)| name).into_iter().chain(["default"]) {
            for line in to_string_lossy(&self.run(&format!("kvctl -k {name} dump")).stdout).lines()
            {
                let row = parse_json_output(line.as_bytes());
                let entry = format!("{name} {} {}", row["key_b64"], row["value_b64"]);
                entries.push((entry, row["expires_at_ms"].as_u64().unwrap_or(0)));
            }
        }
        entries.sort();
        let (values, expiries) = entries.into_iter().unzip();
        Contents { values, expiries }
    }

    #[track_caller]
    fn assert_contents(&self, expected: &Contents) {
        let found = self.read_contents();
        assert_eq!(found.values, expected.values);
        let drift_ms =
            found.expiries.iter().zip(&expected.expiries).map(|(a, b)| a.abs_diff(*b)).max();
        assert!(drift_ms < Some(EXPIRY_TOLERANCE_MS), "an expiry moved by {drift_ms:?} ms");
    }
}

fn follow_runbook(has_node_down: bool) {
    let mut site = Site { server: S3Server::start(), cluster: Cluster::start(3) };
    for (name, flags) in KEYSPACES {
        run_kvctl_ok(&site.cluster, &format!("keyspaces create {name} {flags}"));
    }
    site.run_in_each_keyspace(ORIGINAL);
    site.run("kvctl put plain old; kvctl backup create s3://example/prod");
    let original = site.read_contents();
    let deployed_at = to_string_lossy(&site.run("date -u +%FT%T.%3NZ").stdout);
    site.run_in_each_keyspace(BAD_DEPLOY);
    // The schedule has also backed up the damage.
    site.run("kvctl put plain bad; kvctl put added bad; kvctl backup create s3://example/prod");
    let damaged = site.read_contents();
    if has_node_down {
        site.cluster.nodes[2].kill();
        (0..2).for_each(|via| site.cluster.wait_until_up(via, &["n1", "n2"]));
    }

    let runbook = RUNBOOK.replace("2026-11-23T14:00Z", deployed_at.trim());
    let blocks = parse_code_blocks(&runbook).into_iter().filter(|(language, _)| *language == "sh");
    let blocks = Vec::from_iter(blocks.map(|(_, lines)| lines.join("\n")));
    let [variables, hints, save, preview, restore, check] = &blocks[..] else {
        panic!("the runbook's steps have changed: {blocks:#?}");
    };
    let run_step = |site: &Site, step: &str| site.run(&format!("{variables}\n{step}"));
    let hints_exit = if has_node_down { 12 } else { 0 };
    run_step(&site, &format!("set +e\n{hints}\n[ $? = {hints_exit} ]"));
    run_step(&site, save);
    let previewed = run_step(&site, preview);
    assert_contains(&previewed.stdout, "added/group, count/added, tags/blue, user/added");
    assert_contains(&previewed.stderr, "returns to its previous holder");
    site.assert_contents(&damaged);
    let list_differences = |site: &Site| {
        let table = to_string_lossy(&run_step(site, check).stdout);
        let rows = table.lines().skip(1).filter(|row| !row.contains(" unchanged "));
        Vec::from_iter(rows.map(str::to_owned))
    };
    // As the runbook explains, a slow write shifts an expiry time, which needs another restore.
    try_three_times("restoring until the check finds no differences", || {
        run_step(&site, restore);
        site.assert_contents(&original);
        let differences = list_differences(&site);
        if differences.is_empty() { Ok(()) } else { Err(differences.join("\n")) }
    });

    if has_node_down {
        // The node returns with the damaged data, and then takes part in every read.
        site.cluster.nodes[2].start();
        (0..3).for_each(|via| site.cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        site.cluster.nodes[1].kill();
        site.cluster.wait_until_up(0, &["n1", "n3"]);
        eventually("n3 to count toward read quorums", || {
            super::run_kvctl(&site.cluster, "dump").status.success().then_some(())
        });
        site.assert_contents(&original);
        assert_eq!(list_differences(&site), [""; 0]);
    }
    site.run_in_each_keyspace(
        r#"[ "$(k smembers tags | xargs)" = "green red" ]
           if has_counters; then
               [ "$(k incr count/changed) $(k incr count/deleted) $(k incr count/added)" = "6 8 1" ]
           fi"#,
    );
    // The backup from the runbook's second step undoes the restore.
    site.run("kvctl backup restore s3://example/prod --exact --yes");
    site.assert_contents(&damaged);
}

#[test(needs(SEAWEEDFS), long)]
fn runbook_undoes_a_bad_deploy_in_every_keyspace_kind() {
    follow_runbook(false);
}

#[test(needs(SEAWEEDFS), slow)]
fn runbook_undoes_a_bad_deploy_while_a_node_is_down() {
    follow_runbook(true);
}
