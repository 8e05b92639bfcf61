//! The test runner of the system test suite.
//!
//! It differs from Rust's built-in runner in four ways:
//!
//! - Without a name filter, it runs only the quick tier, unless `KVD_TIER` is `full`. Slow tests run only
//!   if a filter selects them.
//! - A test whose [`Requirement`]s are not met is reported as ignored, with the reason.
//! - The runner increases test concurrency while the machine has idle CPU time, because most tests
//!   spend their time waiting for timers.
//! - Each test runs in its own process, which gives it separate output and its own file descriptor
//!   limit.

mod scheduler;
pub mod tiers;

use crate::requirements::{self, Requirement};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use scheduler::Scheduler;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Instant;
use test_support::tier::Tier;

#[doc(hidden)]
pub use inventory::submit;

/// The flag that makes the runner execute one named test in the current process. The runner passes
/// this flag to its child processes.
pub const IN_PROCESS_FLAG: &str = "--in-process";

/// The command-line options of [`Arguments`] that take a value in the following argument.
const OPTIONS_WITH_VALUE: [&str; 6] =
    ["--skip", "--test-threads", "--logfile", "--color", "--format", "-Z"];

/// The default limit on concurrent tests in the quick tier, which keeps its disk usage below 2 GB.
const QUICK_THREADS_MAX: usize = 6;

/// A registered test. The `#[test]` attribute creates it.
pub struct Test {
    path: &'static str,
    function: fn(),
    needs: &'static [Requirement],
    is_long: bool,
    is_quick: bool,
    is_slow: bool,
    ignore: Option<&'static str>,
    should_panic: Option<&'static str>,
}

inventory::collect!(Test);

impl Test {
    /// Creates a test. `path` is the full path of the test function, including the crate name.
    pub const fn new(path: &'static str, function: fn()) -> Self {
        Self {
            path,
            function,
            needs: &[],
            is_long: false,
            is_quick: false,
            is_slow: false,
            ignore: None,
            should_panic: None,
        }
    }

    /// Runs the test only on machines that meet these requirements.
    pub const fn needs(self, needs: &'static [Requirement]) -> Self {
        Self { needs, ..self }
    }

    /// Marks the test as long-running. Long tests are scheduled first to minimize the total run
    /// time.
    pub const fn long(self) -> Self {
        Self { is_long: true, ..self }
    }

    /// Moves the test from the full tier to the release tier, because it needs too much CPU time for CI.
    pub const fn slow(self) -> Self {
        Self { is_slow: true, ..self.long() }
    }

    /// Adds the test to the quick tier. It must have no requirements, and must pass with unoptimized
    /// nodes on a busy machine.
    pub const fn quick(self) -> Self {
        Self { is_quick: true, ..self }
    }

    /// Marks the test as ignored, so that it runs only with `--ignored` or `--include-ignored`.
    pub const fn ignore(self, reason: &'static str) -> Self {
        Self { ignore: Some(reason), ..self }
    }

    /// Expects a panic whose message contains this text.
    pub const fn should_panic(self, text: &'static str) -> Self {
        Self { should_panic: Some(text), ..self }
    }

    fn name(&self) -> &'static str {
        self.path.split_once("::").map_or(self.path, |(_, name)| name)
    }

    fn to_trial(
        &'static self,
        arguments: &Arguments,
        has_filter: bool,
        scheduler: Arc<Scheduler>,
    ) -> Trial {
        // The library prints a reason only for tests that it considers ignored at run time.
        let uses_flag = arguments.ignored || arguments.include_ignored || arguments.list;
        let captures = !arguments.nocapture && !arguments.show_output;
        let ignore = self
            .ignore
            .or((self.is_slow && !has_filter).then_some("slow; .ci/release slow runs this test"));
        let trial = Trial::ignorable_test(self.name(), move || {
            let reason = match ignore.filter(|_| !uses_flag) {
                Some(reason) => Some(reason.to_owned()),
                None => requirements::find_skip_reason(self.needs)?,
            };
            if let Some(reason) = reason {
                return Ok(Completion::ignored_with(reason));
            }
            let _permit = scheduler.admit();
            self.run_in_child(captures).map(|()| Completion::Completed)
        });
        trial.with_ignored_flag(uses_flag && self.ignore.is_some())
    }

    fn run_in_child(&self, captures: bool) -> Result<(), Failed> {
        // Unlike a pipe, a file does not block the runner if a process outlives the test.
        let mut file = tempfile::tempfile()?;
        let mut child = Command::new(std::env::current_exe()?);
        child.args([IN_PROCESS_FLAG, self.name()]).stdin(Stdio::null());
        // The nodes inherit these variables.
        if self.is_quick && Tier::current() == Tier::Quick {
            child.env("KVD_DEVELOPER_MODE", "true"); // reduces their disk usage
        } else if self.can_omit_preallocation() {
            // Preallocation writes about 50 MiB for each node, which takes longer than most tests.
            child.env("KVD_DEVELOPER_MODE", "true").env("KVD_WRITE_BUFFER_MIB", "32");
        }
        if captures {
            child.stdout(file.try_clone()?).stderr(file.try_clone()?);
        }
        let status = child.status()?;
        if status.success() {
            return Ok(());
        }
        let mut output = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut output)?;
        Err(format!("{}\n{status}", String::from_utf8_lossy(&output)).into())
    }

    /// Returns whether the test concerns neither disk faults nor the defaults that the manual shows.
    fn can_omit_preallocation(&self) -> bool {
        let is_about_requests =
            ["api::", "cluster::"].iter().any(|folder| self.name().starts_with(folder));
        let needs_disk = self.needs.iter().any(|need| need.name == requirements::TMPFS.name);
        is_about_requests && !needs_disk && crate::select_size(true, false)
    }

    fn run_in_process(&self) {
        requirements::declare_requirements(self.needs);
        let started = Instant::now();
        let outcome = std::panic::catch_unwind(self.function);
        self.record_times(started);
        match (outcome, self.should_panic) {
            (Ok(()), None) => {}
            (Ok(()), Some(text)) => panic!("expected a panic with {text:?}"),
            (Err(panic), None) => std::panic::resume_unwind(panic),
            (Err(panic), Some(text)) => {
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
                assert!(
                    message.is_some_and(|it| it.contains(text)),
                    "expected the panic message to contain {text:?}"
                );
            }
        }
    }

    /// Appends the test's elapsed time and CPU time, in seconds, to the file named by
    /// `KVD_TEST_TIMES`.
    fn record_times(&self, started: Instant) {
        let Some(path) = std::env::var_os("KVD_TEST_TIMES") else { return };
        let cpu = scheduler::read_process_cpu_seconds().unwrap_or(f64::NAN);
        let line = format!("{:.1}\t{cpu:.1}\t{}\n", started.elapsed().as_secs_f64(), self.name());
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("failed to write to the file named by KVD_TEST_TIMES");
    }
}

/// Runs the registered tests that the command line selects.
///
/// # Panics
/// If `--in-process` names a test that fails or does not exist.
pub fn main() -> ExitCode {
    let mut tests: Vec<&'static Test> = inventory::iter::<Test>().collect();
    let words: Vec<String> = std::env::args().collect();
    if let [_, flag, name] = &words[..]
        && flag == IN_PROCESS_FLAG
    {
        let test = tests.iter().find(|test| test.name() == name);
        test.unwrap_or_else(|| panic!("there is no test named {name}")).run_in_process();
        return ExitCode::SUCCESS;
    }
    assert!(!tests.is_empty(), "no tests are registered");

    let (options, filters) = split_filters(words);
    let mut arguments = Arguments::from_iter(options);
    let is_quick_run = Tier::current() == Tier::Quick
        && filters.is_empty()
        && !(arguments.list || arguments.ignored || arguments.include_ignored);
    let from_environment = || {
        let threads: usize = std::env::var("RUST_TEST_THREADS").ok()?.parse().ok()?;
        Some(if is_quick_run { threads.min(QUICK_THREADS_MAX) } else { threads })
    };
    let scheduler = Arc::new(Scheduler::new(arguments.test_threads.or_else(from_environment)));
    arguments.test_threads = Some(scheduler.tests_max());

    tests.sort_by_key(|test| (!test.is_long, test.name()));
    // The library accepts one filter. Several become a list of exact names to skip.
    let matches = |test: &Test, pattern: &String| match arguments.exact {
        true => test.name() == pattern,
        false => test.name().contains(pattern),
    };
    let excluded = tests.iter().filter(|test| {
        let is_selected = filters.is_empty() || filters.iter().any(|it| matches(test, it));
        !is_selected
            || (is_quick_run && !test.is_quick)
            || arguments.skip.iter().any(|it| matches(test, it))
    });
    arguments.skip = excluded.map(|test| test.name().to_owned()).collect();
    arguments.exact = true;

    let trials = tests
        .iter()
        .map(|test| test.to_trial(&arguments, !filters.is_empty(), Arc::clone(&scheduler)));
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    if is_quick_run {
        eprintln!("Only the quick tier was run. To run the full tier, use .ci/run");
    }
    conclusion.exit_code()
}

/// Splits the command line into two lists. The first contains the program name and options, and the
/// second contains the test name filters.
fn split_filters(words: Vec<String>) -> (Vec<String>, Vec<String>) {
    let (mut options, mut filters, mut is_value) = (Vec::new(), Vec::new(), true);
    for word in words {
        let is_option = is_value || word.starts_with('-');
        is_value = OPTIONS_WITH_VALUE.contains(&word.as_str());
        if is_option { options.push(word) } else { filters.push(word) }
    }
    (options, filters)
}
