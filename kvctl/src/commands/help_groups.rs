//! Groups the subcommands by topic in the top-level help. By default, clap would print them as one
//! long list. Also summarizes that help for `--help`, and omits the global options from the help of each subcommand.

use super::{Cli, TOPICS};
use crate::output::table::wrap_text;
use clap::{Arg, Command, CommandFactory};
use terminal_size::{Width, terminal_size_of};

/// The commands that `kvctl --help` describes. It only names the others.
const COMMON_COMMANDS: [&str; 10] =
    ["get", "put", "delete", "ls", "status", "nodes", "keyspaces", "quorum", "rebalance", "apply"];

const SUMMARY_EXAMPLES: &str = "  kvd dev --detach                    # start a local cluster
  kvctl status
  kvctl put greeting hello
  kvctl get greeting
  kvctl nodes add n4=127.0.0.1:7403   # after `kvd dev add` has started it
  kvctl nodes remove n4
  kvctl quorum set --r 1 --w 3
";

const SUMMARY_OPTIONS: &str =
    "      --endpoint <HOST:PORT>  Any node of the cluster [default: 127.0.0.1:7400]
  -k, --keyspace <NAME>       Keyspace to operate on
  -o, --output <FORMAT>       table, wide, json, jsonl, tsv, name, name0 or raw
      --yes                   Answer yes to confirmation prompts
";

/// Minimum width, in columns, to which the list of commands in the help is wrapped. Lines may
/// overflow a narrower terminal.
const MIN_WIDTH: usize = 40;

/// Maximum width of the command list, in columns. This width is also used when stdout is not a
/// terminal.
const MAX_WIDTH: usize = 80;

/// Formats the output of `kvctl --help`, which fits on two screens. `kvctl help` is complete.
pub(super) fn format_summary(root: &Command) -> String {
    let style = *root.get_styles().get_header();
    let heading = |text: &str| format!("\n{style}{text}:{style:#}\n");
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");

    text += &(heading("Examples") + SUMMARY_EXAMPLES + &heading("Common commands"));
    for command in COMMON_COMMANDS.iter().filter_map(|name| root.find_subcommand(name)) {
        text += &format_command_entry(root, command, MAX_WIDTH);
    }

    text += &heading("More commands");
    for (topic, commands) in group_by_topic(root) {
        let names = commands.into_iter().map(Command::get_name);
        let others = Vec::from_iter(names.filter(|name| !COMMON_COMMANDS.contains(name)));
        text += &format!("  {topic:<21}  {}\n", others.join(" "));
    }

    text += &(heading("Common options") + SUMMARY_OPTIONS);
    text + "\nAdd --help to any command for its options. `kvctl help` lists the global ones."
}

/// Returns the complete definition of the top-level command. The help of its subcommands has one line
/// in place of the global options.
pub(crate) fn build_command_for_help() -> Command {
    let mut root = build_root_command();
    root.build(); // copies the global options into the subcommands
    root.mut_subcommands(omit_global_options)
}

fn omit_global_options(command: Command) -> Command {
    let style = *command.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{all-args}}\n\n\
         {style}Global options:{style:#} see `kvctl help`{{after-help}}"
    );
    // Unlike `hide`, these settings keep the options in man pages and in suggestions.
    let omit = |arg: Arg| {
        if arg.is_global_set() { arg.hide_short_help(true).hide_long_help(true) } else { arg }
    };
    command.mut_args(omit).help_template(template).mut_subcommands(omit_global_options)
}

/// Returns the definition of the top-level command, with its help grouped by topic.
fn build_root_command() -> Command {
    let columns = terminal_size_of(std::io::stdout()).map(|(Width(it), _)| usize::from(it));
    apply_grouped_help(Cli::command(), columns.unwrap_or(MAX_WIDTH).clamp(MIN_WIDTH, MAX_WIDTH))
}

/// Replaces the help template of `root` with one that groups the subcommands by topic. The
/// subcommands are not hidden, so man pages and shell completions still include them.
fn apply_grouped_help(root: Command, width: usize) -> Command {
    let style = *root.get_styles().get_header();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, commands) in group_by_topic(&root) {
        template += &format!("{style}{heading}:{style:#}\n");
        for command in commands {
            template += &format_command_entry(&root, command, width);
        }
        template.push('\n');
    }
    template += &format!("{style}Global options:{style:#}\n");
    template += "{options}{after-help}";
    root.help_template(template)
}

/// Returns each topic with the commands that the help lists under it.
fn group_by_topic(root: &Command) -> Vec<(&'static str, Vec<&Command>)> {
    // clap lists the subcommands in the order of the variants.
    let mut commands = root.get_subcommands();
    let mut take = |count| commands.by_ref().take(count).filter(|it| !it.is_hide_set()).collect();
    TOPICS.iter().map(|&(topic, count)| (topic, take(count))).collect()
}

/// Formats a command's name and description, wrapped to `width` with a hanging indent.
fn format_command_entry(root: &Command, command: &Command, width: usize) -> String {
    let style = *root.get_styles().get_literal();
    let longest = root.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let indent = longest + 4;
    let name = command.get_name();
    let padding = " ".repeat(longest - name.len());
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let line_break = format!("\n{}", " ".repeat(indent));
    let description = wrap_text(&about, width.saturating_sub(indent)).join(line_break.as_str());
    format!("  {style}{name}{style:#}{padding}  {description}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcommand_help_refers_to_the_global_options_in_one_line() {
        for line in ["kvctl status --help", "kvctl nodes add -h", "kvctl --yes nodes add --help"] {
            let parsed = build_command_for_help().try_get_matches_from(line.split(' '));
            let help = parsed.unwrap_err().to_string();
            assert!(help.contains("\nGlobal options: see `kvctl help`\n"), "{help}");
            assert!(help.contains("\nExamples:\n") && !help.contains("--tls-ca"), "{help}");
        }
    }

    #[test]
    fn help_lists_every_command_and_fits_the_terminal_width() {
        for width in [MIN_WIDTH, MAX_WIDTH] {
            let mut root = apply_grouped_help(Cli::command(), width);
            for help in [root.render_help().to_string(), root.render_long_help().to_string()] {
                let (_, rest) = help.split_once("\n\nKeys and values:\n").unwrap();
                let (list, options) = rest.split_once("\n\nGlobal options:\n").unwrap();
                assert!(list.lines().all(|line| line.chars().count() <= width), "{list}");
                assert!(options.contains("--endpoint") && options.contains("\nExamples:\n"));
                let unwrapped = list.split_whitespace().collect::<Vec<_>>().join(" ");
                for command in root.get_subcommands().filter(|it| !it.is_hide_set()) {
                    let entry = format!("{} {}", command.get_name(), command.get_about().unwrap());
                    assert!(unwrapped.contains(&entry), "{entry} is missing from:\n{list}");
                }
            }
        }
    }
}
