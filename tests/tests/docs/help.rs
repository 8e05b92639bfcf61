//! Runs every example in `kvctl --help` in a shell, in order, and checks its outcome.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use tests::WAIT_TIMEOUT;
use tests::process::{Cluster, Node, binary_path, reserve_address, to_string_lossy};
use tests::requirements::{Requirement, require_optional_tool};

/// Stubs for programs that are interactive, optional, or would act on another machine.
const STUBS: [(&str, &str); 4] =
    [("ssh", "exit 0"), ("man", "cat > /dev/null"), ("edit", "exit 0"), ("list", "echo key value")];

/// A wrapper script that records the exit code of every `kvctl` process in a pipeline. A streaming
/// command, such as one with `--watch`, is killed once it prints output and is then recorded as
/// successful.
const KVCTL_WRAPPER: &str = r#"
if [[ " $* " =~ " --watch "|" --follow "|" watch " ]]; then
    output=$(mktemp -p "$HOME")
    "$KVCTL" "$@" > "$output" &
    while kill -0 $! && [ ! -s "$output" ]; do sleep 0.05; done
    if kill -KILL $!; then code=0; else code=ended; fi
    cat "$output"
else
    "$KVCTL" "$@"
    code=$?
fi
echo $code >> "$HOME/codes"
exit $code
"#;

/// The files, keyspaces and keys that the examples refer to.
const FIXTURES: &str = r#"
mkdir -p etc/bash_completion.d srv/www
echo page > srv/www/index.html
printf '\177' > photo.jpg
echo '{"key":"user:42","value":"1"}' > backup.jsonl
printf 'id,name\n1,Ann\n' > users.csv
mkdir -p export-dir/data
echo '{"itemCount":1,"outputFormat":"DYNAMODB_JSON"}' > export-dir/manifest-summary.json
echo '{"itemCount":1,"dataFileS3Key":"data/a.json.gz"}' > export-dir/manifest-files.json
echo '{"Item":{"customer":{"S":"ann"},"order":{"N":"1"}}}' | gzip > export-dir/data/a.json.gz
kvctl put user:42 '{"cart":[]}'
kvctl put session:42 v
kvctl keyspaces create counters --mode linearizable
kvctl keyspaces create events --group-by /
kvctl -k events put ann/2026-12-02 v
siblings() { kvctl put "$1" '[1]'; kvctl put "$1" '[2]' --blind; }
siblings cart:7
siblings list:7
"#;

/// Setup commands for individual help examples, as `(example prefix, commands)` pairs. The commands
/// run before the example that starts with the prefix.
const SETUP: &[(&str, &str)] = &[
    ("kvctl delete user:42 user:43", "kvctl put user:42 v; kvctl put user:43 v"),
    ("kvctl -k sets exists", "kvctl -k sets sadd tags red"),
    ("kvctl exists user:42 &&", "kvctl put user:42 v"),
    // The SHA-256 digest of this value starts with 9b1f.
    ("kvctl resolve cart:7 --pick sha256", "kvctl put cart:7 v10832 --blind"),
    ("kvctl resolve cart:7 --exec", "kvctl put cart:7 '[3]' --blind"),
    (
        "kvctl backup restore backups --keyspace default --into",
        "kvctl keyspaces create default-before",
    ),
    ("kvctl nodes remove n4", "kvctl nodes add n4=10.0.1.4 --yes --op-id deploy-812"),
    (
        "kvctl plan create -f",
        r#"printf '[[keyspaces]]\nname = "default"\nw = 3\n' > topology.toml; kvctl plan diff -f topology.toml"#,
    ),
    ("kvctl nodes wait n4 --for left", "kvctl nodes remove n4 --yes"),
    ("kvctl keyspaces create events", "kvctl keyspaces delete events --yes --force=data-loss"),
];

/// The examples that are expected to fail in the test environment. Each entry holds the example's
/// full text, its exit code and a substring of its error message. Every other example must succeed.
const FAILURES: &[(&str, u8, &str)] = &[
    ("kvctl edit config/app.json", 9, "NO_TERMINAL"),
    ("EDITOR=nano kvctl edit motd", 9, "NO_TERMINAL"),
    ("kvctl nodes add n4=10.0.1.4:7400 --zone a", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes remove n4", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes replace n4 --with n16=10.0.1.16:7400", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes set n4 --weight 2", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes set n4 --address 10.0.2.4:7400", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes drain n4 --wait && ssh n4 systemctl restart kvd", 9, "CONFIRMATION_NEEDED"),
    ("kvctl nodes undrain n4", 9, "CONFIRMATION_NEEDED"),
    ("kvctl quorum set billing --w 2", 9, "CONFIRMATION_NEEDED"),
    ("kvctl plan apply p.json", 9, "CONFIRMATION_NEEDED"),
    (
        "kvctl cluster init --name prod n1=10.0.1.1:7400 n2=10.0.1.2:7400 n3=10.0.1.3:7400 --zone a,b,c",
        9,
        "CONFIRMATION_NEEDED",
    ),
    ("kvctl nodes remove n4 n5 --dry-run", 3, "node \"n5\" not found"),
    ("kvctl nodes remove n7 --dead --yes --force=data-loss", 3, "node \"n7\" not found"),
    ("kvctl nodes replace n7 --with n16=10.0.1.16:7400 --dead --yes", 3, "node \"n7\" not found"),
    ("kvctl regions remove ap --dry-run", 3, "region ap does not exist"),
    ("kvctl plan create --undo op-7f3a1b2c --out p.json", 3, "node \"n4\" not found"),
    ("kvctl quorum set billing --n 5 --r 3 --w 3 --dry-run", 8, "needs 5 nodes"),
    ("kvctl rebalance pause", 3, "no operation is transferring data"),
    ("kvctl rebalance throttle 30MiB/s", 3, "no operation is transferring data"),
    ("kvctl ops cancel op-7f3a1b2c", 8, "deploy-812 has already completed"),
    ("kvctl cluster init --name try n1=127.0.0.1:7400 --yes", 4, "CLUSTER_EXISTS"),
    ("kvctl plan diff -f topology.toml --exit-code", 11, ""),
    ("kvctl doctor", 11, ""),
    ("kvctl doctor --skip zone-spread --backup-age 8d", 11, ""),
    ("kvctl doctor -o json | jq '.data.rules[] | select(.ok | not)'", 11, ""),
    (
        "kvctl nodes restart --all --exec 'ssh \"$KVD_NODE_HOST\" sudo systemctl restart kvd'",
        9,
        "CONFIRMATION_NEEDED",
    ),
    ("kvctl nodes restart --all --by-zone --dry-run", 11, ""),
    ("kvctl nodes restart --resume --exec ./upgrade-node", 2, "no rolling restart to resume"),
];

const JQ: Requirement =
    Requirement { name: "a JSON processor", probe: || require_optional_tool("jq") };

#[test(long)]
fn help_examples_have_the_expected_outcome() {
    run_examples(|example| !example.contains("jq "), 150);
}

#[test(slow, needs(JQ))]
fn help_examples_using_jq_have_the_expected_outcome() {
    run_examples(|example| example.contains("jq "), 10);
}

fn run_examples(is_selected: fn(&str) -> bool, min_count: usize) {
    let mut all = Vec::from_iter(list_commands("kvctl").iter().flat_map(|it| read_examples(it)));
    // Strip trailing comments.
    all.iter_mut().for_each(|it| it.truncate(it.split("  #").next().unwrap().trim_end().len()));
    for (start, _) in SETUP {
        assert!(all.iter().any(|it| it.starts_with(start)), "no example starts with {start}");
    }
    for (example, ..) in FAILURES {
        assert!(all.iter().any(|it| it == example), "there is no example {example}");
    }
    all.retain(|example| is_selected(example));
    assert!(all.len() >= min_count, "{all:#?}");

    let shell = Shell::start();
    shell.run_setup(FIXTURES);
    let mut failures = Vec::new();
    for example in &all {
        let setup = SETUP.iter().filter(|(start, _)| example.starts_with(start));
        setup.for_each(|(_, commands)| shell.run_setup(commands));
        let outcome = shell.run(example);
        let is_expected = match FAILURES.iter().find(|(failing, ..)| failing == example) {
            None => outcome.is_success(),
            Some((_, code, error)) => {
                outcome.codes == [code.to_string()] && outcome.stderr.contains(error)
            }
        };
        if !is_expected {
            failures.push(format!("{example}\n{outcome:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[derive(Debug)]
struct ShellOutcome {
    /// The exit code of the shell.
    status: Option<i32>,
    /// The exit code of each `kvctl` process that the shell ran.
    codes: Vec<String>,
    stderr: String,
}

impl ShellOutcome {
    fn is_success(&self) -> bool {
        self.status == Some(0)
            && !self.codes.is_empty()
            && self.codes.iter().all(|code| code == "0")
    }
}

/// A shell environment for running the help examples. Commands in it can connect only to the test's
/// nodes and write only to the test's directory.
struct Shell {
    blank_nodes: Vec<Node>,
    cluster: Cluster,
}

impl Shell {
    fn start() -> Self {
        let cluster = Cluster::start(3);
        let mut blank_nodes =
            Vec::from(["n4", "n5", "n6", "n16"].map(|it| Node::new(cluster.dir(), it)));
        blank_nodes.iter_mut().for_each(Node::start);
        let programs = cluster.dir().join("bin");
        fs::create_dir(&programs).unwrap();
        fs::create_dir(cluster.dir().join("work")).unwrap();
        for (name, script) in STUBS.into_iter().chain([("kvctl", KVCTL_WRAPPER)]) {
            write_executable_script(&programs, name, script);
        }
        Self { blank_nodes, cluster }
    }

    fn run_setup(&self, commands: &str) {
        let outcome = self.run(commands);
        assert!(outcome.is_success(), "{commands}\n{outcome:?}");
    }

    fn run(&self, commands: &str) -> ShellOutcome {
        let home = self.cluster.dir();
        fs::write(home.join("codes"), "").unwrap();
        let path = format!("{}:{}", home.join("bin").display(), std::env::var("PATH").unwrap());
        let mut bash = Command::new("timeout");
        bash.arg(WAIT_TIMEOUT.as_secs().to_string()).args(["bash", "-o", "pipefail", "-c"]);
        bash.arg(self.adapt_to_test_cluster(commands))
            .current_dir(home.join("work"))
            .env_clear()
            .env("AWS_EC2_METADATA_DISABLED", "true");
        bash.env("PATH", path).env("HOME", home).env("KVCTL", binary_path("kvctl"));
        bash.env("KVCTL_ENDPOINTS", &self.cluster.nodes[0].address).stdin(Stdio::null());
        let output = bash.output().unwrap();
        let codes = fs::read_to_string(home.join("codes")).unwrap();
        let codes = codes.lines().map(str::to_owned).collect();
        ShellOutcome {
            status: output.status.code(),
            codes,
            stderr: to_string_lossy(&output.stderr),
        }
    }

    /// Rewrites an example for the test environment by substituting its addresses, paths and IDs
    /// and shortening benchmark runs.
    fn adapt_to_test_cluster(&self, commands: &str) -> String {
        // n4 is not a member yet when it is checked, and has left when the plan is made.
        let mut commands = commands
            .replace("safe-to-stop:n4", "safe-to-stop:n3")
            .replace("add n4=10.0.1.4 --dry-run", "add n5=10.0.1.5 --dry-run")
            .replace("p.json --yes --op-id deploy-812", "p.json --yes --op-id deploy-813")
            .replace(":7400", "");
        // n16 comes first, because the address of n1 is a prefix of its address.
        for node in self.cluster.nodes.iter().chain(&self.blank_nodes).rev() {
            commands = commands.replace(&format!("10.0.1.{}", &node.name[1..]), &node.address);
        }
        let endpoint = &self.cluster.nodes[0].address;
        let replacements = [
            ("10.0.2.4", reserve_address()),
            ("--endpoint other", format!("--endpoint {endpoint}")),
            ("n1=127.0.0.1 ", format!("n1={endpoint} ")),
            ("op-7f3a1b2c", "deploy-812".into()),
            (" --for 1m", String::new()),
            ("kvctl bench", "kvctl bench --keys 20 --for 300ms --warm-up none".into()),
            ("source <(kvctl completions zsh)", "kvctl completions zsh".into()),
            (" /etc/", " etc/".into()),
            (" /srv/", " srv/".into()),
            (" /usr/", " usr/".into()),
        ];
        let commands =
            replacements.iter().fold(commands, |text, (from, to)| text.replace(from, to));
        assert!(!commands.contains("10.0."), "the example refers to an unknown host: {commands}");
        commands
    }
}

/// Returns the help of a command such as `kvctl nodes add`, without line wrapping.
pub(crate) fn read_help(command: &str) -> String {
    let mut words = command.split(' ');
    let mut program = Command::new(binary_path(words.next().unwrap()));
    let output =
        program.arg("help").args(words).env_clear().env("COLUMNS", "10000").output().unwrap();
    assert!(output.status.success(), "{command}: {}", to_string_lossy(&output.stderr));
    to_string_lossy(&output.stdout)
}

/// Returns a kvctl command followed by all its subcommands.
pub(crate) fn list_commands(command: &str) -> Vec<String> {
    let help = read_help(command);
    // The top-level help lists its commands under topic headings.
    let lines = help.lines().skip_while(|line| command != "kvctl" && *line != "Commands:");
    let lines = lines.take_while(|line| !["Options:", "Global options:"].contains(line));
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let mut commands = vec![command.to_owned()];
    for name in names.filter(|name| !["", "help"].contains(name)) {
        commands.extend(list_commands(&format!("{command} {name}")));
    }
    commands
}

fn read_examples(command: &str) -> Vec<String> {
    let help = read_help(command);
    let lines = help.lines().skip_while(|line| *line != "Examples:").skip(1);
    lines.map_while(|line| line.strip_prefix("  ")).map(str::to_owned).collect()
}

fn write_executable_script(folder: &Path, name: &str, script: &str) {
    let path = folder.join(name);
    fs::write(&path, format!("#!/bin/bash\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}
