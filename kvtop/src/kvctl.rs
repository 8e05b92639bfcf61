//! Splits kvctl command lines into words and classifies commands as read-only or mutating.

pub use proto::shell::split as words;

/// The allowlist of read-only kvctl commands. Any other command is treated as mutating, because a
/// newer kvctl may have commands that this version of kvtop does not know about.
pub const READ_ONLY_COMMANDS: [&str; 33] = [
    "clients",
    "doctor",
    "hot",
    "certs list",
    "check",
    "compact status",
    "dump",
    "events",
    "exists",
    "gc status",
    "get",
    "help",
    "hints list",
    "keyspaces list",
    "keyspaces show",
    "locate",
    "nodes list",
    "nodes show",
    "nodes wait",
    "ops list",
    "ops show",
    "ops wait",
    "plan create",
    "plan diff",
    "plan show",
    "quorum explain",
    "quorum show",
    "quorum what-if",
    "repair status",
    "ring show",
    "ring views",
    "scrub status",
    "siblings list",
];

/// Read-only commands that have no subcommands and take no positional arguments.
const READ_ONLY_REPORTS: [&str; 2] = ["status", "version"];

/// Returns whether a kvctl command is read-only. A command that starts with a flag is never
/// considered read-only, because kvtop cannot tell whether the next word is the flag's value or the
/// command name.
pub fn is_read_only(words: &[String]) -> bool {
    let name = |count: usize| words.get(..count).map(|words| words.join(" "));
    let known =
        |name: String| READ_ONLY_COMMANDS.iter().chain(&READ_ONLY_REPORTS).any(|it| **it == name);
    name(1).is_some_and(known) || name(2).is_some_and(known)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::shell::quoted;

    fn is_read_only_line(line: &str) -> bool {
        is_read_only(&words(line).unwrap())
    }

    #[test]
    fn only_listed_commands_are_read_only() {
        assert!(
            is_read_only_line("status")
                && is_read_only_line("nodes list --zone a")
                && is_read_only_line("get 'a key' --r 1")
        );
        for changes in [
            "",
            "put k v",
            "nodes",
            "nodes remove n7",
            "nodes --yes remove n7",
            "--yes nodes remove n7",
            "keyspaces delete x",
            "statuses",
            "ops cancel op-1",
        ] {
            assert!(!is_read_only_line(changes), "{changes}");
        }
    }

    #[test]
    fn line_is_split_using_shell_quoting_rules() {
        let of = |line| words(line).unwrap();
        assert_eq!(of(r#"  put 'a b' "c \" d"e\ f '' "#), ["put", "a b", "c \" de f", ""]);
        assert_eq!(of(""), [""; 0]);
        assert!(words("put 'a").is_err() && words("put \\").is_err());
    }

    proptest! {
        #[test]
        fn quoted_words_round_trip(all in prop::collection::vec(any::<String>(), 0..5)) {
            let line = all.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
            prop_assert_eq!(words(&line).unwrap(), all);
        }
    }
}
