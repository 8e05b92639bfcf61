//! Reads the host's hardware, CPU usage and environment variables.

/// Reads a number from an environment variable, or returns the default if it is unset.
///
/// # Panics
/// If the value is not a number.
pub fn number_from_env(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(default, |given| {
        given
            .parse()
            .unwrap_or_else(|_| panic!("invalid value for {name}: expected an unsigned integer"))
    })
}

/// Returns the CPU time that a process has used so far, in microseconds.
///
/// # Panics
/// If the process has exited.
pub fn cpu_us(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .expect("failed to read the process statistics from /proc");
    // Fields 14 and 15, which follow the command name, are user and system time.
    let after_name = stat
        .rsplit_once(')')
        .expect("invalid /proc stat line: expected the command name in parentheses")
        .1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    ticks_to_us(fields[11]) + ticks_to_us(fields[12])
}

/// Converts a count of 10 ms ticks to microseconds.
fn ticks_to_us(text: &str) -> u64 {
    text.parse::<u64>().expect("failed to parse the tick count") * 10_000
}

/// Describes the machine's hardware and current load average.
pub fn describe_machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let (cpu, memory) = (read("/proc/cpuinfo"), read("/proc/meminfo"));
    let after = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        line.and_then(|line| Some(line.split_once(':')?.1.trim().to_owned())).unwrap_or_default()
    };
    let kib = after(&memory, "MemTotal");
    let kib: u64 = kib.split(' ').next().and_then(|kib| kib.parse().ok()).unwrap_or(0);
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let load = read("/proc/loadavg");
    let load: Vec<&str> = load.split(' ').take(3).collect();
    format!(
        "{cores} cores ({}), {} GiB of memory, load average {}",
        after(&cpu, "model name"),
        kib >> 20,
        load.join(" "),
    )
}
