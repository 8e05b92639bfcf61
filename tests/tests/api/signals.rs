//! Tests that kvctl stops when a shell expects it to: at a signal, and when its reader exits.

use super::command_tour::Tour;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use tests::eventually;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};

const STREAMING_COMMANDS: [&[&str]; 3] =
    [&["watch", "k"], &["status", "--watch"], &["events", "--follow"]];

/// A process that is killed if the test fails.
pub(super) struct Process(pub(super) Child);

impl Process {
    /// Starts kvctl, and waits for its first line of output.
    fn start_streaming(cluster: &Cluster, args: &[&str]) -> Self {
        let mut process = Self(cluster.kvctl(args).into_command().spawn().unwrap());
        let mut stdout = BufReader::new(process.0.stdout.as_mut().unwrap());
        assert!(stdout.read_line(&mut String::new()).unwrap() > 0, "{args:?} printed nothing");
        process
    }

    fn wait(&mut self) -> ExitStatus {
        eventually("the process to end", || self.0.try_wait().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill(); // the process may already have exited
        let _ = self.0.wait();
    }
}

#[test]
fn ctrl_c_during_a_load_stops_the_script() {
    let cluster = Cluster::start(1);
    // A test that runs as a background job inherits an ignored SIGINT, which bash would keep ignoring.
    let mut bash = Command::new("env");
    bash.args(["--default-signal=INT", "bash", "-c", r#""$0" load -; "$0" put continued yes"#])
        .arg(binary_path("kvctl"));
    bash.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address).env("HOME", cluster.dir());
    let mut script = Process(bash.stdin(Stdio::piped()).process_group(0).spawn().unwrap());
    let exists = |key| run(cluster.kvctl(&["exists", key])).status.success();

    script.0.stdin.as_mut().unwrap().write_all(b"{\"key\":\"a\",\"value\":\"1\"}\n").unwrap();
    eventually("the load to start", || exists("a").then_some(()));
    kill_process_group(Pid::from_child(&script.0), Signal::INT).unwrap();

    assert_eq!(script.wait().signal(), Some(Signal::INT.as_raw()));
    assert!(!exists("continued"));
}

#[test]
fn signal_is_not_lost_if_the_input_ends_at_the_same_time() {
    let cluster = Cluster::start(1);
    for number in 0..20 {
        let mut command = cluster.kvctl(&["load", "-"]).into_command();
        let mut load = Process(command.stdin(Stdio::piped()).spawn().unwrap());
        let (key, mut input) = (format!("k{number}"), load.0.stdin.take().unwrap());
        writeln!(input, r#"{{"key":"{key}","value":"1"}}"#).unwrap();
        let exists = || run(cluster.kvctl(&["exists", &key])).status.success();
        eventually("the load to start", || exists().then_some(()));

        // Ctrl-C also kills the producer. A stopped process receives both events at once.
        for signal in [Signal::STOP, Signal::INT] {
            kill_process(Pid::from_child(&load.0), signal).unwrap();
        }
        drop(input);
        kill_process(Pid::from_child(&load.0), Signal::CONT).unwrap();
        assert_eq!(load.wait().signal(), Some(Signal::INT.as_raw()));
    }
}

#[test]
fn streaming_command_terminates_by_the_signal_that_it_receives() {
    let cluster = Cluster::start(1);
    for args in STREAMING_COMMANDS {
        for signal in [Signal::INT, Signal::TERM] {
            let mut kvctl = Process::start_streaming(&cluster, args);
            kill_process(Pid::from_child(&kvctl.0), signal).unwrap();
            assert_eq!(kvctl.wait().signal(), Some(signal.as_raw()), "{args:?}");
        }
    }
}

#[test]
fn idle_streaming_command_ends_silently_with_its_reader() {
    let cluster = Cluster::start(1);
    for args in STREAMING_COMMANDS {
        let mut kvctl = Process::start_streaming(&cluster, args);
        if args[0] == "watch" {
            // The snapshot's last line could still be written, which would also end the command.
            run_ok(cluster.kvctl(&["put", "k", "last"]));
            let lines = BufReader::new(kvctl.0.stdout.as_mut().unwrap()).lines();
            assert!(lines.map(Result::unwrap).any(|line| line.contains("last")));
        }
        drop(kvctl.0.stdout.take());
        assert_eq!(kvctl.wait().code(), Some(141), "{args:?}");
        let mut stderr = String::new();
        kvctl.0.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        assert_eq!(stderr, "", "{args:?}");
    }
}

#[test(slow)]
fn every_command_terminates_by_a_signal_while_it_waits_for_the_cluster() {
    let tour = Tour::start();
    let mut offline = BTreeSet::new();
    for (step, signal) in tour.list_steps().iter().zip([Signal::INT, Signal::TERM].iter().cycle()) {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let mut command = tour.kvctl(step, "json").into_command();
        let mut kvctl =
            Process(command.args(["--endpoint", &address]).stdout(Stdio::null()).spawn().unwrap());
        let connection = eventually("a connection or an exit", || match silent.accept() {
            Ok(connection) => Some(Some(connection)),
            Err(_) => kvctl.0.try_wait().unwrap().map(|_| None),
        });
        if connection.is_none() {
            step.assert_exit(&std::process::Output {
                status: kvctl.wait(),
                stdout: vec![],
                stderr: vec![],
            });
            offline.insert(step.name.clone());
            continue;
        }
        kill_process(Pid::from_child(&kvctl.0), *signal).unwrap();
        assert_eq!(kvctl.wait().signal(), Some(signal.as_raw()), "{}", step.line);
        step.assert_exit(&run(tour.kvctl(step, "json"))); // the next steps depend on it
    }
    assert_eq!(
        Vec::from_iter(offline),
        ["backup list", "backup prune", "backup verify", "plan discard", "plan show", "schema"]
    );
}

#[test(slow)]
fn every_command_ends_without_an_error_message_if_its_output_is_closed() {
    let tour = Tour::start();
    for step in tour.list_steps() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = tour.kvctl(&step, "json").into_command().stdout(writer).output().unwrap();
        let (code, stderr) = (output.status.code().unwrap(), to_string_lossy(&output.stderr));
        // A failure takes precedence, and `check` reports its result even if it cannot print it.
        let keeps_code = step.exit != 0 || step.name == "check";
        assert!(code == 141 || (keeps_code && code == step.exit), "{}: {output:?}", step.line);
        assert!(code != 141 || !stderr.contains("{\"error\""), "{}: {stderr}", step.line);
        assert!(!stderr.contains("pipe"), "{}: {stderr}", step.line);
    }
}
