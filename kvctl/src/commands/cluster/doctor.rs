//! `doctor`: evaluates the rules of `check` that matter in production, and prints the fix for each finding.

use super::check;
use crate::advice::add_current_flags;
use crate::args::rule::{ProductionRule, Rule};
use crate::args::units::parse_duration;
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Detail, Schema};
use crate::printable::escape_control_chars;
use clap::Args;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<check::Report>("kvctl.doctor/v1");

/// The time without a successful anti-entropy round after which repair is overdue.
const REPAIR_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The remaining validity at which certificates should be replaced.
const CERT_VALIDITY_MIN: Duration = Duration::from_secs(14 * 24 * 3600);

/// Review the cluster for production use, and suggest fixes
#[derive(Debug, Args)]
#[command(after_help = "\
Exits 11 if a rule fails, and 0 otherwise. Warnings do not affect the exit code.
The rules are those of `kvctl check`.

Examples:
  kvctl doctor
  kvctl doctor --skip zone-spread --backup-age 8d
  kvctl doctor -o json | jq '.data.rules[] | select(.ok | not)'")]
pub(crate) struct DoctorArgs {
    /// Comma-separated names of the rules to omit, such as backup
    #[arg(long, value_name = "RULE,…", value_delimiter = ',')]
    pub skip: Vec<String>,
    /// Maximum age of each keyspace's last complete backup
    #[arg(long, value_name = "TIME", default_value = "36h", value_parser = parse_duration)]
    pub backup_age: Duration,
}

impl Run for DoctorArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let rules = select_rules(&self)?;
        let inputs = check::fetch_inputs(connection, &rules).await?;
        let mut results = check::evaluate_rules(&inputs, &rules)?;
        if Detail::of(settings) == Detail::Exact {
            return check::print_results(settings, SCHEMA.name, &inputs.view, results);
        }
        // Findings come last, so that they stay on the screen.
        proto::sort::by_key(&mut results, |it| (!it.ok, it.advice.is_some()));
        let mut text = String::new();
        for result in &results {
            let (name, reason) = (rule_name(&result.rule), escape_control_chars(&result.reason));
            let label = if result.ok { "WARN" } else { "FAIL" };
            text += &match result.fix.as_ref().or(result.advice.as_ref()) {
                None => format!("ok    {name:<14}  {reason}\n"),
                Some(fix) => format!(
                    "\n{label}  {name}\n  why  {reason}\n  fix  {}\n",
                    escape_control_chars(&add_current_flags(fix))
                ),
            };
        }
        output::write(text.as_bytes())?;
        Ok(if results.iter().all(|it| it.ok) { Exit::Ok } else { Exit::NegativeResult })
    }
}

fn rule_name(rule: &str) -> &str {
    rule.split(['<', '>']).next().unwrap_or(rule)
}

fn select_rules(args: &DoctorArgs) -> Result<Vec<Rule>, Failure> {
    let mut rules = vec![Rule::Healthy, Rule::Checked(REPAIR_AGE_MAX)];
    rules.extend(ProductionRule::WITHOUT_ARGUMENT.map(Rule::Production));
    rules.extend(
        [ProductionRule::Certs(CERT_VALIDITY_MIN), ProductionRule::Backup(args.backup_age)]
            .map(Rule::Production),
    );
    let name = |rule: &Rule| rule_name(&rule.to_string()).to_owned();
    let names = Vec::from_iter(rules.iter().map(name));
    if let Some(unknown) = args.skip.iter().find(|it| !names.contains(it)) {
        return Err(Failure::usage(format!("cannot skip unknown rule {unknown:?}"))
            .why(format!("the rules are {}", names.join(", "))));
    }
    rules.retain(|rule| !args.skip.contains(&name(rule)));
    Ok(rules)
}
