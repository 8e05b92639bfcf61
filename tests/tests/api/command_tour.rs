//! A sequence that runs every kvctl command that has a result, for tests of the whole command tree.

use std::collections::BTreeSet;
use std::fs;
use std::process::Output;
use tests::process::{Cluster, Kvctl, Node, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

/// The `kvctl` commands to run, one per line. They are ordered so that every command produces
/// output. A line may start with the expected exit code, which otherwise defaults to 0. `$n4`,
/// `$n5` and `$n6` are placeholders for the addresses of uninitialized nodes.
const COMMANDS: &str = "
    version
    schema
    put k v
    put k w --blind --explain
    get k --explain
    siblings list
    ls
    ls --keys-only
    watch k --count 0
    resolve k --pick 0
    exists k
    3 exists nothing
    locate k
    put brief v --ttl 1h
    touch brief --ttl 2h
    get brief
    dump
    12 load bad.jsonl
    put words more
    keyspaces create short --value-bytes-max 1
    backup create backups
    backup list backups
    backup verify backups
    12 backup restore backups -k default --into short --yes
    backup restore backups --exact --dry-run
    backup prune backups --keep-last 1
    delete k --explain
    delete nothing
    delete --prefix wor --dry-run
    delete --prefix wor --yes
    bench a --keys 10 --clients 2 --for 200ms --warm-up none --verify
    bench --clean
    status
    events
    hot
    check
    11 check --require margin>=9
    clients
    11 doctor
    nodes restart --all --dry-run
    nodes list
    nodes show n2
    nodes wait n2 --for up
    nodes drain n2 --yes
    nodes undrain n2 --yes
    incidents
    incidents show
    nodes hold n2 --for 1h --yes
    ring show
    ring views
    ring history
    ring export
    keyspaces create logs --w 3 --mode strict --ttl 7d
    keyspaces create counters --mode linearizable
    incr visits -k counters
    keyspaces create sets --group-by /
    sadd tags red green -k sets
    srem tags red -k sets
    smembers tags -k sets
    put lock me -k counters --if-absent
    redis map 0 counters --scripts --yes
    redis create 1 app --atomic-only --dry-run
    redis list
    redis unmap 0 --dry-run
    cluster settings
    cluster set --fallbacks-max 4 --dry-run
    keyspaces list
    keyspaces show logs
    quorum show
    quorum explain
    quorum what-if --w 3
    scrub start
    scrub status
    lost-keys
    nodes acknowledge-loss n1 n2 --yes
    compact start
    compact status
    repair start
    repair status
    gc run
    gc status
    hints list
    hints pause
    hints resume
    hints replay
    hints drop --for n2 --yes
    certs list
    debug bundle
    certs reload
    plan diff -f wanted.toml
    plan create -f wanted.toml --out p.json
    plan show p.json
    plan apply p.json --yes
    plan discard p.json
    apply -f wanted.toml
    quorum set --w 3 --yes
    nodes add n4=$n4 --yes --op-id add
    ops list
    ops show add
    ops wait add
    ops pause add
    ops throttle add 1MiB/s
    ops resume add
    rebalance status
    rebalance pause add
    rebalance throttle add none
    rebalance resume
    8 ops cancel add --yes
    nodes replace n4 --with n5=$n5 --yes
    nodes set n5 --weight 2 --yes
    rebalance
    nodes remove n5 --yes
    keyspaces set logs --ttl 1h --yes
    keyspaces truncate logs --yes --force=data-loss
    keyspaces delete logs --dry-run
    regions rename default eu --yes
    nodes add n6=$n6 --region us --yes
    quorum set --regions eu=3,us=1 --yes
    regions list
    regions links
    status
    keyspaces list
    regions remove us --yes
    ring history
";

const DESIRED_STATE: &str = "
    [[keyspaces]]
    name = 'default'
    r = 1
    w = 3
    [[keyspaces]]
    name = 'logs'
    [[keyspaces]]
    name = 'counters'
    [[keyspaces]]
    name = 'sets'
    [[keyspaces]]
    name = 'short'
";

/// Blank nodes and the files that the commands need.
pub(super) struct Tour {
    blank: [Node; 3],
    pub(super) cluster: Cluster,
}

pub(super) struct Step {
    pub(super) line: String,
    /// The command without its arguments, such as `nodes add`.
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) exit: i32,
}

impl Tour {
    pub(super) fn start() -> Self {
        let cluster = Cluster::start_blank(3);
        let mut blank = ["n4", "n5", "n6"].map(|name| Node::new(cluster.dir(), name));
        blank.iter_mut().for_each(Node::start);
        let records = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\"}\n";
        fs::write(cluster.dir().join("bad.jsonl"), records).unwrap();
        fs::write(cluster.dir().join("wanted.toml"), DESIRED_STATE).unwrap();
        Self { blank, cluster }
    }

    /// Returns the steps, the first of which creates the cluster. Fails if they omit a command.
    pub(super) fn list_steps(&self) -> Vec<Step> {
        let nodes = self.cluster.nodes.iter();
        let members = Vec::from_iter(nodes.map(|node| format!("{}={}", node.name, node.address)));
        let init = format!("cluster init --name test --yes {}", members.join(" "));
        let mut names = self.list_json_commands();
        let lines = [init.as_str()].into_iter().chain(COMMANDS.trim().lines().map(str::trim));
        let steps = Vec::from_iter(lines.map(|line| self.parse_step(line, &names)));

        names.retain(|name| steps.iter().all(|step| step.name != *name));
        assert_eq!(Vec::from_iter(names), ["edit"], "only the editor needs a terminal");
        steps
    }

    pub(super) fn kvctl(&self, step: &Step, format: &str) -> Kvctl {
        self.cluster.kvctl(&["-o", format]).with_args(&step.args)
    }

    fn list_json_commands(&self) -> BTreeSet<String> {
        let listed = parse_json_output(&run_ok(self.cluster.kvctl(&["schema", "-o", "json"])));
        let documents = listed["data"].as_array().unwrap();
        let commands = documents.iter().flat_map(|it| it["commands"].as_array().unwrap());
        commands.map(|command| command.as_str().unwrap().to_owned()).collect()
    }

    fn parse_step(&self, line: &str, names: &BTreeSet<String>) -> Step {
        let with_exit =
            line.split_once(' ').and_then(|(exit, rest)| Some((exit.parse().ok()?, rest)));
        let (exit, command) = with_exit.unwrap_or((0, line));
        let expand = |word: &str| {
            if word.ends_with(".toml") || word.contains(".json") || word == "backups" {
                return self.cluster.dir().join(word).display().to_string();
            }
            self.blank.iter().fold(word.to_owned(), |word, node| {
                word.replace(&format!("${}", node.name), &node.address)
            })
        };
        let name =
            names.iter().filter(|name| format!("{command} ").starts_with(&format!("{name} ")));
        let name = name.max_by_key(|name| name.len()).unwrap().clone();
        Step { line: line.to_owned(), name, args: command.split(' ').map(expand).collect(), exit }
    }
}

impl Step {
    #[track_caller]
    pub(super) fn assert_exit(&self, output: &Output) {
        let error = to_string_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(self.exit), "{}: {error}", self.line);
    }
}
