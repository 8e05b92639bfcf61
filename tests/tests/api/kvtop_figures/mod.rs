//! Drives a real cluster through a known load, an outage, a restart and a join, and compares the figures on
//! kvtop's screens with values that do not come from kvd's own reports.

mod regions;
mod screen;
mod truth;

use screen::{Expected, Screen, parse_figure};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tests::eventually;
use tests::faults::{Delays, Shim};
use tests::process::{Cluster, Node, run, run_ok, to_string_lossy};
use tests::replicas;
use tests::topology::{self, parse_json_output};
use truth::{FSYNC_DELAY, KEYSPACES, Request, Truth, VALUE_BYTES, WEIGHTS, Window};

/// The views that have a table of nodes, and the titles of those tables.
const NODE_TABLES: [(&str, &str); 5] = [
    ("overview", "Nodes,"),
    ("ring", "Shares,"),
    ("lag", "Replica lag,"),
    ("nodes", "Nodes,"),
    ("requests", "Requests by node"),
];

const N3: usize = 2;
const MISSED_KEYS: usize = 37;

struct Scenario {
    cluster: Cluster,
    truth: Truth,
}

/// The differences between a screen and the truth.
#[derive(Default)]
struct Mismatches(Vec<String>);

impl Mismatches {
    fn compare(&mut self, what: &str, shown: &str, expected: Expected) {
        self.0.extend(expected.compare(what, shown));
    }

    fn require(&mut self, screen: &Screen, text: &str) {
        self.0.extend((!screen.text.contains(text)).then(|| format!("{text:?} is missing")));
    }
}

impl Scenario {
    fn start() -> Self {
        let mut cluster = Cluster::start_blank(0);
        let shim = Shim::build(cluster.dir());
        let mut env = shim.adjustable_delays_env();
        // The size of a node's data is compared with the blocks of its files, which must not be sparse.
        env.push(("KVD_DEVELOPER_MODE", "false".into()));
        shim.set_delays(Delays { sync_ms: (FSYNC_DELAY * 1000.0) as _, ..Delays::default() });
        let starts = Vec::from_iter((0..5).map(|_| add_node(&mut cluster, &env)));
        let cluster = cluster.init_with(&["--weight", "4,4,4,6,3"]);
        run_ok(cluster.kvctl(&[
            "keyspaces",
            "create",
            "wide",
            "--n",
            "5",
            "--conflicts",
            "newest",
            "--yes",
        ]));
        run_ok(cluster.kvctl(&["check", "--require", "healthy,no-ops", "--wait"]));

        let bits =
            topology::fetch_layout_view(&cluster, &cluster.client(0)).unwrap().partition_bits;
        let keys = replicas::choose_keys(bits);
        let truth = Truth {
            keys,
            holders: [].into(),
            starts,
            down: None,
            missed: None,
            requests: Vec::new().into(),
        };
        let mut scenario = Self { cluster, truth };
        for (keyspace, n) in KEYSPACES {
            scenario.put_all(keyspace, &scenario.truth.keys, Some(n as u32));
        }
        scenario.read_replicas();
        run_ok(scenario.cluster.kvctl(&["repair", "start"]));
        scenario
    }

    fn put_all(&self, keyspace: &str, keys: &[String], w: Option<u32>) {
        let client = self.cluster.client(0);
        std::thread::scope(|scope| {
            for keys in keys.chunks(32) {
                let put = |key: &String| {
                    let value = tests::random_bytes(VALUE_BYTES);
                    topology::put(&self.cluster, &client, keyspace, key, value, w).unwrap();
                };
                scope.spawn(move || keys.iter().for_each(put));
            }
        });
    }

    /// Reads the raw replicas, once no node has a surplus one.
    fn read_replicas(&mut self) {
        for (keyspace, n) in KEYSPACES {
            let holders = eventually("every key to have N replicas", || {
                let holders = replicas::read_holders(&self.cluster, keyspace, &self.truth.keys);
                holders.iter().all(|holders| holders.len() == n).then_some(holders)
            });
            self.truth.holders.insert(keyspace, holders);
        }
    }

    /// Captures a view until it matches. A stall of the machine can distort one sample, but a false figure
    /// differs in all of them.
    fn check_view(&self, view: &str, check: impl Fn(&Screen, &Window, &mut Mismatches)) {
        eventually(&format!("the {view} view to be true"), || {
            let capture = || Screen::capture(&self.cluster, &["--view", view, "--for", "3s"]);
            let (screen, window) = Window::around(&self.cluster, self.truth.down, capture);
            let mut mismatches = Mismatches::default();
            check(&screen, &window, &mut mismatches);
            if !mismatches.0.is_empty() {
                println!("{}\n{view}: {:#?}", screen.text, mismatches.0);
            }
            mismatches.0.is_empty().then_some(())
        });
    }

    fn check_all_views(&self) {
        std::thread::scope(|scope| {
            for (view, title) in NODE_TABLES {
                scope.spawn(move || {
                    self.check_view(view, |screen, window, found| {
                        self.check_node_table(screen, title, window, found);
                        match view {
                            "overview" => self.check_overview(screen, window, found),
                            "ring" => self.check_partitions(screen, found),
                            _ => {}
                        }
                    })
                });
            }
            scope.spawn(|| {
                self.check_view("keyspaces", |screen, window, found| {
                    self.check_keyspaces(screen, window, found)
                })
            });
            scope.spawn(|| self.check_json());
        });
    }

    fn check_node_table(
        &self,
        screen: &Screen,
        title: &str,
        window: &Window,
        found: &mut Mismatches,
    ) {
        let rows = screen.table(title, "node");
        found.compare(
            "the number of rows",
            &rows.len().to_string(),
            Expected::text(self.cluster.nodes.len()),
        );
        for row in rows {
            let node = self.cluster.nodes.iter().position(|node| node.name == row["node"]).unwrap();
            for (column, shown) in &row {
                let expected = self.truth.expect_cell(&self.cluster, window, node, column);
                found.compare(&format!("{column} of {}", row["node"]), shown, expected);
            }
        }
    }

    fn check_overview(&self, screen: &Screen, window: &Window, found: &mut Mismatches) {
        let (truth, nodes) = (&self.truth, self.cluster.nodes.len());
        let exit_code = if truth.down.is_some() { 11 } else { 0 };
        found.compare(
            "the exit code",
            &format!("{}", screen.exit_code.unwrap()),
            Expected::text(exit_code),
        );
        found.require(screen, &format!("{} of {nodes} up", nodes - truth.down.iter().len()));
        found.require(screen, "n4 owns most");
        found.require(screen, &format!("{} partitions", truth.keys.len()));
        for live in [2, 3] {
            let count = truth.holders["default"]
                .iter()
                .filter(|holders| truth.count_live(holders) == live)
                .count();
            if count > 0 {
                found.require(screen, &format!(" {count} at {live}/3 live"));
            }
        }

        for (chart, is_put) in [("Gets", false), ("Puts", true)] {
            let current = screen.badge(chart);
            found.compare(chart, &current, truth.rate(window, |request| request.is_put == is_put));
            let top = screen.pane(chart).concat();
            let top = top.split_whitespace().next().unwrap_or_default();
            // The chart includes the puts that loaded the keys, which may all fall into one second.
            let highest = if is_put { 2 * truth.keys.len() * KEYSPACES.len() } else { 100 };
            found.compare(
                "the top of the scale",
                top,
                Expected::Between(parse_figure(&current).unwrap_or(0.0), highest as f64),
            );
        }
        if let Some((keys, _)) = truth.missed {
            found.compare(
                "the chart of hints",
                &screen.badge("Hints waiting for n3"),
                Expected::near(keys as f64, 0.0),
            );
        }
    }

    fn check_partitions(&self, screen: &Screen, found: &mut Mismatches) {
        let holders = &self.truth.holders["default"];
        let title = screen.text.split_once("Partitions on n").map_or("1", |(_, rest)| &rest[..1]);
        let node = title.parse::<usize>().unwrap() - 1;
        let held = holders.iter().filter(|holders| holders.contains(&node));
        found
            .require(screen, &format!("holds       {} of {}", held.clone().count(), holders.len()));
        for peer in (0..self.cluster.nodes.len()).filter(|peer| *peer != node) {
            let shared = held.clone().filter(|holders| holders.contains(&peer)).count();
            if shared > 0 {
                found.require(screen, &format!("n{} ({shared})", peer + 1));
            }
        }

        let rows = Vec::from_iter(
            screen.pane("Partitions on").into_iter().filter(|line| line.contains("… – ")),
        );
        found.compare(
            "the number of partitions",
            &rows.len().to_string(),
            Expected::Between(10.0, 90.0),
        );
        for row in rows {
            let words =
                Vec::from_iter(row.split_whitespace().map(|word| word.trim_end_matches('✖')));
            let holders = &holders[words[0].parse::<usize>().unwrap()];
            let names = BTreeSet::from_iter(
                holders.iter().map(|node| self.cluster.nodes[*node].name.as_str()),
            );
            found.compare(
                &row,
                &format!("{:?}", BTreeSet::from_iter(&words[4..7])),
                Expected::Text(format!("{names:?}")),
            );
            found.compare(
                &row,
                words[7],
                Expected::Text(format!("{}/3", self.truth.count_live(holders))),
            );
        }
    }

    fn check_keyspaces(&self, screen: &Screen, window: &Window, found: &mut Mismatches) {
        let (truth, rows) = (&self.truth, screen.table("Keyspaces", "name"));
        found.compare(
            "the number of keyspaces",
            &rows.len().to_string(),
            Expected::text(KEYSPACES.len()),
        );
        for (row, (keyspace, n)) in rows.iter().zip(KEYSPACES) {
            let worst = (0..self.cluster.nodes.len())
                .map(|node| truth.count_lost_without(keyspace, node))
                .max()
                .unwrap();
            let bytes = (truth.keys.len() * VALUE_BYTES) as f64;
            for (column, shown) in row {
                let expected = match column.as_str() {
                    "name" => Expected::text(keyspace),
                    "N" => Expected::text(n),
                    "R" | "W" => Expected::text(n / 2 + 1),
                    "mode" => Expected::text("sloppy"),
                    "gets" | "puts" => Expected::text("ok"),
                    "one more failure" if worst == 0 => Expected::text("no impact"),
                    "one more failure" => Expected::Text(format!("▲ {worst} below R or W")),
                    "keys" => Expected::near(truth.keys.len() as f64, 0.0),
                    "size" => Expected::near(bytes, bytes / 10.0),
                    "reads/s" => {
                        truth.rate(window, |request| keyspace == "wide" && !request.is_put)
                    }
                    "writes/s" => {
                        truth.rate(window, |request| keyspace == "wide" && request.is_put)
                    }
                    _ => panic!("the test has no independent value for the column {column:?}"),
                };
                found.compare(&format!("{column} of {keyspace}"), shown, expected);
            }
        }
    }

    /// Checks the availability of `default` under each alternative quorum.
    fn check_quorum_options(&self, screen: &Screen, found: &mut Mismatches) {
        let rows = screen.table("default: alternative quorums", "N");
        found.compare("the number of alternatives", &rows.len().to_string(), Expected::text(5));
        let live = Vec::from_iter(
            self.truth.holders["default"].iter().map(|holders| self.truth.count_live(holders)),
        );
        for row in rows {
            for (column, quorum) in [("gets fail", &row["R"]), ("puts fail", &row["W"])] {
                // In sloppy mode, a fallback replaces the node that is down.
                let fallbacks = if row["mode"] == "sloppy" { 1 } else { 0 };
                let failing =
                    live.iter().filter(|live| **live + fallbacks < quorum.parse().unwrap()).count();
                found.compare(
                    &format!("{column} in {row:?}"),
                    &row[column],
                    Expected::near(failing as f64, 0.0),
                );
            }
        }
    }

    fn check_json(&self) {
        let frame =
            parse_json_output(Screen::capture(&self.cluster, &["-o", "json"]).text.as_bytes());
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            let shown = frame["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .find(|shown| shown["name"] == *node.name)
                .unwrap();
            assert!(
                (100.0 * shown["share"].as_f64().unwrap() - self.truth.share(index)).abs() < 1e-6,
                "{shown}"
            );
            assert_eq!(shown["copies"], self.truth.count_replicas(index), "{shown}");
        }
    }

    /// Sends requests to a node at a steady rate, until `is_done`.
    fn send_load(&self, node: usize, is_put: bool, per_second: u32, is_done: &AtomicBool) {
        let (cluster, client, began) = (&self.cluster, self.cluster.client(node), Instant::now());
        for (number, key) in (0..)
            .zip(self.truth.keys.iter().cycle())
            .take_while(|_| !is_done.load(Ordering::Relaxed))
        {
            let due = began + Duration::from_secs(number) / per_second;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let sent = Instant::now();
            if is_put {
                topology::put(
                    cluster,
                    &client,
                    "wide",
                    key,
                    tests::random_bytes(VALUE_BYTES),
                    Some(5),
                )
                .unwrap();
            } else {
                topology::get(cluster, &client, "wide", key, None).unwrap();
            }
            self.truth.requests.lock().unwrap().push(Request {
                node,
                is_put,
                sent,
                took: sent.elapsed(),
            });
        }
    }

    fn check_under_load(&self) {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| self.send_load(0, false, 30, &is_done));
            scope.spawn(|| self.send_load(1, true, 12, &is_done));
            let checks = scope.spawn(|| {
                self.check_all_views();
                self.check_view("traffic", |screen, window, found| {
                    let clients = screen.table("Top clients", "client");
                    let client = clients.iter().find(|row| row["keyspace"] == "wide");
                    found.compare(
                        "req/s",
                        client.map_or("", |row| &row["req/s"]),
                        self.truth.rate(window, |_| true),
                    );
                });
            });
            let outcome = checks.join();
            is_done.store(true, Ordering::Relaxed);
            outcome.unwrap();
        });
    }

    fn check_outage(&mut self) {
        let before_kill = Instant::now();
        self.cluster.nodes[N3].kill();
        self.cluster.wait_until_up(0, &["n1", "n2", "n4", "n5"]);
        let failure = [before_kill, Instant::now()];
        let (first, rest) = self.truth.keys[..MISSED_KEYS].split_at(1);
        let before = Instant::now();
        self.put_all("wide", first, None);
        self.truth.missed = Some((MISSED_KEYS, [before, Instant::now()]));
        self.put_all("wide", rest, None);
        self.truth.down = Some(N3);
        self.check_all_views();
        self.check_view("log", |screen, window, found| {
            let event = screen.text.lines().find(|line| line.contains("ago  ▲ n3 down"));
            let age = event.and_then(|line| line.split(" ago").next()?.split(' ').next_back());
            found.compare(
                "the age of n3's failure",
                age.unwrap_or_default(),
                window.age_of(failure),
            );
        });
        self.check_view("keyspaces", |screen, _, found| self.check_quorum_options(screen, found));
    }

    fn restart(&mut self, node: usize) {
        self.cluster.nodes[node].kill();
        let before = Instant::now();
        self.cluster.nodes[node].start();
        self.truth.starts[node] = [before, Instant::now()];
    }

    fn check_restarts(&mut self) {
        self.restart(N3);
        // This restart is too quick for the failure detector.
        self.restart(4);
        (self.truth.down, self.truth.missed) = (None, None);
        run_ok(self.cluster.kvctl(&["check", "--require", "healthy,lag<1s", "--wait"]));
        // A round fails if the two restarted nodes have not connected to each other yet.
        eventually("every pair of nodes to be compared", || {
            run(self.cluster.kvctl(&["repair", "start"]));
            let check = ["check", "--require", "checked<1h", "--wait", "--timeout", "10s"];
            run(self.cluster.kvctl(&check)).status.success().then_some(())
        });
        self.check_view("nodes", |screen, window, found| {
            self.check_node_table(screen, "Nodes,", window, found)
        });
        for key in &self.truth.keys[..MISSED_KEYS] {
            let [one, three] = ["n1", "n3"]
                .map(|node| self.cluster.read_copy_in("wide", 0, node, key.as_bytes()).digest);
            assert_eq!(one, three, "n3 has no lag, but lacks the write of {key}");
        }
    }

    fn check_join(&mut self) {
        let env = self.cluster.nodes[0].env.clone();
        self.truth.starts.push(add_node(&mut self.cluster, &env));
        let (cluster, client) = (&self.cluster, self.cluster.client(0));
        topology::set_transfer_rate_limit(cluster, &client, 50_000);
        let change = topology::make_add_change(&cluster.nodes[5], "default", WEIGHTS[5] as u32);
        let op = topology::apply_changes(cluster, &client, vec![change]);
        topology::wait_until_transfer_percent(cluster, &client, &op.id, 20);
        topology::control_transfers(cluster, &client, proto::v1::OpsAction::Pause);

        let count_received = || {
            let holders = KEYSPACES
                .map(|(keyspace, _)| replicas::read_holders(cluster, keyspace, &self.truth.keys));
            holders.iter().flatten().filter(|holders| holders.contains(&5)).count()
        };
        let (received_before, screens, received_after) = (
            count_received(),
            ["lag", "ring", "moves"].map(|view| Screen::capture(cluster, &["--view", view])),
            count_received(),
        );
        for rule in ["lag<1h", "checked<1h"] {
            let check = run(cluster.kvctl(&["check", "--require", rule]));
            assert!(
                !check.status.success()
                    && to_string_lossy(&check.stdout).contains("n6 has yet to receive"),
                "{check:?}"
            );
        }

        topology::set_transfer_rate_limit(cluster, &client, 0);
        topology::control_transfers(cluster, &client, proto::v1::OpsAction::Resume);
        topology::wait_until_op_done(cluster, &client, &op.id);
        self.read_replicas();
        self.check_partial_join(&screens, [received_before, received_after]);
        run_ok(self.cluster.kvctl(&["repair", "start"]));
        self.check_all_views();
    }

    /// Checks the screens from a paused join against the replicas that n6 had then and has now. A transfer
    /// that was in progress may have stored its only key without being complete.
    fn check_partial_join(
        &self,
        [lag, ring, moves]: &[Screen; 3],
        [at_least, at_most]: [usize; 2],
    ) {
        const TRANSFERS_MAX: f64 = 8.0;
        let all = self.truth.count_replicas(5);
        let pending =
            || Expected::Between((all - at_most) as f64, (all - at_least) as f64 + TRANSFERS_MAX);
        let find_row = |screen: &Screen, title| {
            screen.table(title, "node").into_iter().find(|row| row["node"] == "n6").unwrap()
        };
        let (lag_row, share_row) = (find_row(lag, "Replica lag,"), find_row(ring, "Shares,"));
        let share = |replicas: f64| self.truth.share(5) * replicas / all as f64;

        let mut found = Mismatches::default();
        found.compare("lag", &lag_row["lag"], Expected::text("receiving"));
        found.compare("checked", &lag_row["checked"], Expected::text("?"));
        found.compare(
            "trend",
            lag_row["trend"].trim_end_matches(" replicas to receive"),
            pending(),
        );
        found.compare("to receive", &share_row["to receive"], pending());
        found.compare("before", &share_row["before"], Expected::near(0.0, 0.0));
        found.compare(
            "now",
            &share_row["now"],
            Expected::Between(
                share(at_least as f64 - TRANSFERS_MAX),
                share(at_most as f64) + 0.051,
            ),
        );
        found.compare("after", &share_row["after"], Expected::near(self.truth.share(5), 0.051));
        found.require(moves, &format!("/{all} copies"));
        assert_eq!(found.0, [""; 0], "{}{}{}", lag.text, ring.text, moves.text);
    }
}

/// Starts the next node, and returns the times just before and after that.
fn add_node(cluster: &mut Cluster, env: &[(&'static str, String)]) -> [Instant; 2] {
    let mut node = Node::new(cluster.dir(), &format!("n{}", cluster.nodes.len() + 1));
    node.env.extend_from_slice(env);
    let before = Instant::now();
    node.start();
    cluster.nodes.push(node);
    [before, Instant::now()]
}

#[test(long, needs(PRELOAD))]
fn every_figure_matches_an_independent_measurement() {
    let mut scenario = Scenario::start();
    scenario.check_under_load();
    scenario.check_outage();
    scenario.check_restarts();
    scenario.check_join();
}

#[test]
fn killed_node_is_never_reported_as_healthy() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["check", "--wait"]));
    cluster.nodes[N3].kill();

    let status = parse_json_output(&run_ok(cluster.kvctl_via(0, &["status", "-o", "json"])));
    let frame = Screen::capture(&cluster, &["--for", "0s", "--interval", "0.25s", "-o", "json"]);
    assert_eq!(frame.exit_code, Some(11), "{}", frame.text);
    for report in [&status["data"], &parse_json_output(frame.text.as_bytes())] {
        assert_eq!(
            report["verdict"]["level"].as_str().unwrap().to_lowercase(),
            "degraded",
            "{report}"
        );
        for node in report["nodes"].as_array().unwrap() {
            if node["name"] == "n3" {
                assert!(node["state"] == "suspect" || node["state"] == "down", "{node}");
            } else {
                assert!(
                    node["safe_to_stop"] == false || node["safe_to_stop"]["ok"] == false,
                    "{node}"
                );
            }
        }
    }
}
