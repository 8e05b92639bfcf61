//! The damage test. It fills a cluster, damages the files of one or several nodes, and compares every
//! answer and every report with a model of what was acknowledged.
//!
//! n1 misses the last writes, so a quorum of n1 and n3 depends entirely on n3's files.

mod injury;
mod missing_keys;
mod model;
mod operator;
mod scripted;

use injury::{Directories, IN_PLACE, Injury, WHOLE_FILE};
use model::Model;
use proto::v1::ScrubView;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use test_support::rng::Rng;
use tests::eventually;
use tests::process::{Cluster, Node, run_ok};
use tests::snapshots::copy_dir;
use tests::topology::wait_until_healed;

/// The number of consecutive cases that start from the same data.
const CASES_PER_FIXTURE: u64 = 25;
/// The number of clusters that run at the same time.
const WORKERS: usize = 4;

/// A stopped cluster, and copies of its data directories from two points in time.
struct Fixture {
    cluster: Cluster,
    model: Model,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut cluster = Cluster::start_with(3, |node| {
            // Automatic rounds would hide damage before the first reads.
            node.env =
                vec![("KVD_DEVELOPER_MODE", "true".into()), ("KVD_REPAIR_EVERY", "off".into())];
            node.may_fail = true;
        });
        let model = Model::fill(&cluster, &mut rng);
        operator::repair(&mut cluster);
        let mut fixture = Self { cluster, model };
        fixture.cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
        fixture.save("earlier");

        let Self { cluster, model } = &mut fixture;
        tests::process::start_all(&mut cluster.nodes);
        wait_until_healed(cluster);
        model.change(cluster, &mut rng);
        operator::repair(cluster);
        assert!(cluster.nodes[0].stop().success());
        model.change(cluster, &mut rng);
        run_ok(
            cluster.kvctl_via(
                1,
                &["backup", "create", &cluster.dir().join("backup").to_string_lossy()],
            ),
        );
        for node in &mut cluster.nodes[1..] {
            // After a crash, the last writes are only in the WAL.
            if seed.is_multiple_of(2) { node.kill() } else { assert!(node.stop().success()) }
        }
        fixture.save("latest");
        fixture
    }

    fn copy_path(&self, name: &str, node: usize) -> PathBuf {
        self.cluster.dir().join(format!("{name}-{node}"))
    }

    fn save(&self, name: &str) {
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            let unneeded =
                ["reserve", "spare-"].map(|prefix| injury::list_files(&node.data_dir, prefix));
            unneeded
                .iter()
                .flatten()
                .for_each(|file| std::fs::remove_file(node.data_dir.join(file)).unwrap());
            copy_dir(&node.data_dir, &self.copy_path(name, index));
        }
    }

    /// Returns the whole cluster to its saved state, which no node can tell from an ordinary restart.
    fn reset(&mut self) {
        for index in 0..self.cluster.nodes.len() {
            let saved = self.copy_path("latest", index);
            let node = &mut self.cluster.nodes[index];
            node.kill();
            assert!(!node.log().contains("panicked"), "{} has panicked", node.name);
            std::fs::remove_dir_all(&node.data_dir).unwrap();
            copy_dir(&saved, &node.data_dir);
        }
    }

    fn inflict(&self, injury: Injury, node: usize, file: &Path, rng: &mut Rng) {
        let (earlier, foreign) =
            (self.copy_path("earlier", node), self.copy_path("latest", (node + 1) % 3));
        let victim = &self.cluster.nodes[node].data_dir;
        let description = injury.inflict(
            &Directories { victim, earlier: &earlier, foreign: &foreign },
            file,
            rng,
        );
        println!("n{}: {description}", node + 1);
    }

    fn choose_file(&self, node: usize, rng: &mut Rng) -> PathBuf {
        injury::choose_file(&self.cluster.nodes[node].data_dir, rng)
    }

    fn start_all(&mut self) {
        self.cluster.nodes.iter_mut().for_each(operator::start);
    }

    fn run_case(&mut self, seed: u64) {
        self.reset();
        let rng = &mut Rng::new(seed);
        let any_injury = rng.pick(&[IN_PLACE, IN_PLACE, WHOLE_FILE].concat());
        match rng.below(10) {
            0..6 => self.damage_the_only_witness(any_injury, rng),
            6 => self.damage_a_running_node(rng),
            7 => self.flip_a_bit_on_every_node(rng),
            _ => self.damage_several_nodes(any_injury, rng),
        }
    }

    fn damage_the_only_witness(&mut self, injury: Injury, rng: &mut Rng) {
        let file = self.choose_file(2, rng);
        // Only n2 knows where n3's WAL ended, so n3 alone cannot tell a lost tail from a torn write.
        let is_newest_segment =
            injury::list_files(&self.cluster.nodes[2].data_dir, "log-").last() == Some(&file);
        let may_lose_tail = is_newest_segment && injury != Injury::FlippedBit;
        self.inflict(injury, 2, &file, rng);
        if may_lose_tail {
            self.start_all();
        } else {
            self.assert_right_answers_without_n2();
            operator::start(&mut self.cluster.nodes[1]);
        }
        self.assert_recovers_fully();
    }

    /// Checks the answers of n1 and n3, and leaves both running.
    fn assert_right_answers_without_n2(&mut self) {
        [0, 2].into_iter().for_each(|node| operator::start(&mut self.cluster.nodes[node]));
        let client = operator::attend_until(&mut self.cluster, "n1 to reach n3", |cluster| {
            let client = cluster.try_client(0)?;
            let request = proto::v1::GetClusterRequest { ask: true, ..Default::default() };
            let view = cluster.block_on(client.admin().get_cluster(request)).ok()?.into_inner();
            view.nodes
                .iter()
                .any(|node| node.name == "n3" && node.stats.is_some())
                .then_some(client)
        });
        assert_eq!(self.model.find_wrong_answers(&self.cluster, &client), [""; 0]);
    }

    fn damage_a_running_node(&mut self, rng: &mut Rng) {
        self.start_all();
        wait_until_healed(&self.cluster);
        operator::repair(&mut self.cluster);
        let (node, injury) = (rng.below(3), rng.pick(&IN_PLACE));
        self.inflict(injury, node, &self.choose_file(node, rng), rng);
        self.assert_recovers_fully();

        // The node's caches must not have hidden anything from the scrub.
        self.cluster.nodes[node].kill();
        operator::start(&mut self.cluster.nodes[node]);
        operator::attend_until(
            &mut self.cluster,
            "the node to return",
            operator::fetch_settled_status,
        );
        assert_eq!(self.model.find_wrong_copies(&self.cluster), [""; 0]);
    }

    fn flip_a_bit_on_every_node(&mut self, rng: &mut Rng) {
        (0..3).for_each(|node| {
            self.inflict(Injury::FlippedBit, node, &self.choose_file(node, rng), rng)
        });
        let logged = Vec::from_iter(self.cluster.nodes.iter().map(|node| node.log().len()));
        self.start_all();
        let scrubs = self.assert_data_recovers();

        // If two flips hit the same key, the nodes cannot know that the third copy has its latest write.
        let list_corrupt_keys = |(node, from): (&Node, usize)| {
            let log = node.log();
            let lines = log[from..].lines().filter(|line| line.contains("found a corrupt record"));
            BTreeSet::from_iter(lines.filter_map(|line| Some(line.split('"').nth(1)?.to_owned())))
        };
        let corrupt =
            Vec::from_iter(self.cluster.nodes.iter().zip(logged).flat_map(list_corrupt_keys));
        if BTreeSet::from_iter(&corrupt).len() < corrupt.len() {
            self.restore_backup();
        } else {
            self.assert_reports_recovery(&scrubs);
        }
    }

    fn assert_recovers_fully(&mut self) {
        let scrubs = self.assert_data_recovers();
        self.assert_reports_recovery(&scrubs);
    }

    fn assert_data_recovers(&mut self) -> Vec<ScrubView> {
        let scrubs = operator::scrub(&mut self.cluster);
        assert!(operator::repair(&mut self.cluster), "anti-entropy keeps failing");
        assert_eq!(self.model.find_wrong_copies(&self.cluster), [""; 0]);
        scrubs
    }

    fn assert_reports_recovery(&self, scrubs: &[ScrubView]) {
        assert!(
            scrubs.iter().all(|view| view.error.is_empty() && view.bad == view.healed),
            "{scrubs:?}"
        );
        let status = eventually("the status", || operator::fetch_settled_status(&self.cluster));
        assert!(
            !status.headline.contains("missing") && !status.headline.contains("lost"),
            "{status:?}"
        );
    }

    /// Damages the same part of several nodes, which can destroy every copy of a key.
    fn damage_several_nodes(&mut self, injury: Injury, rng: &mut Rng) {
        // One node must remember the cluster, or only a backup can restore it.
        let first = if IN_PLACE.contains(&injury) { rng.below(2) } else { 1 };
        let seed = rng.next_u64();
        for node in first..3 {
            let rng = &mut Rng::new(seed);
            let file = self.choose_file(node, rng);
            if node > 0 || !file.ends_with("shard-0.redb") {
                self.inflict(injury, node, &file, rng);
            }
        }
        self.start_all();

        let scrubs = operator::scrub(&mut self.cluster);
        operator::repair(&mut self.cluster);
        let status =
            operator::attend_until(&mut self.cluster, "the status", operator::fetch_settled_status);
        let wrong = self.model.find_wrong_copies(&self.cluster);
        if wrong.is_empty() {
            return;
        }
        println!(
            "{} keys are wrong; the status is: {}; {}",
            wrong.len(),
            status.headline,
            status.next
        );
        assert!(!operator::is_ok(&status), "the status is OK: {wrong:?}");
        assert!(
            scrubs.iter().any(|view| !view.error.is_empty() || view.bad > view.healed),
            "{scrubs:?}"
        );
        self.restore_backup();
    }

    /// Follows the advice for keys that no replica has.
    fn restore_backup(&mut self) {
        let backup = self.cluster.dir().join("backup");
        run_ok(self.cluster.kvctl(&[
            "backup",
            "restore",
            &backup.to_string_lossy(),
            "--on-conflict",
            "skip",
            "--yes",
        ]));
        let names = Vec::from_iter(self.cluster.nodes.iter().map(|node| node.name.clone()));
        run_ok(self.cluster.kvctl(&["nodes", "acknowledge-loss", "--yes"]).with_args(&names));
        assert_eq!(self.model.find_missing_keys(&self.cluster), [""; 0]);
        eventually("the status to be OK", || {
            operator::fetch_settled_status(&self.cluster).filter(operator::is_ok)
        });
    }
}

/// Runs the cases in `KVD_DAMAGE_CASES`, such as `1000..1500`, or a fixed sample.
#[test(long)]
fn damage_never_becomes_a_wrong_answer_or_a_false_success() {
    let range = std::env::var("KVD_DAMAGE_CASES").unwrap_or_else(|_| "22..25".into());
    let (first, end) = range.split_once("..").expect("KVD_DAMAGE_CASES must be a range");
    let seeds = Vec::from_iter(first.parse::<u64>().unwrap()..end.parse().unwrap());
    let groups = Mutex::new(seeds.chunk_by(|a, b| a / CASES_PER_FIXTURE == b / CASES_PER_FIXTURE));
    let next_group = || groups.lock().unwrap().next();
    let work = || {
        while let Some(seeds) = next_group() {
            let mut fixture = Fixture::new(seeds[0] / CASES_PER_FIXTURE);
            for &seed in seeds {
                let name = format!("KVD_DAMAGE_CASES={seed}..{}", seed + 1);
                println!("{name}");
                let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    fixture.run_case(seed)
                }));
                assert!(outcome.is_ok(), "{name} failed");
            }
            fixture.reset();
        }
    };
    std::thread::scope(|scope| (0..WORKERS).for_each(|_| _ = scope.spawn(work)));
}
