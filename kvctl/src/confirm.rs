//! Confirmation prompts for changes. If prompting is not possible, the error suggests a command
//! line that skips the prompt. Both name the cluster that the command has reached, so a command
//! fetches a cluster view before it asks.

use crate::advice;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::printable::escape_control_chars;
use proto::shell::quoted;
use std::io::{self, BufRead, Write};

/// A confirmation prompt.
pub(crate) struct ConfirmationPrompt {
    /// The action that needs confirmation, such as "creating cluster prod".
    pub action: String,
    /// Lines that describe the action, printed before the question.
    pub details: Vec<String>,
    /// The question without the list of choices, such as "Create this cluster?".
    pub prompt: String,
}

/// Fails if the user cannot be prompted and `--yes` was not given.
pub(crate) fn require_confirmable(settings: &Settings, action: &str) -> Result<(), Failure> {
    if settings.yes || !settings.unattended {
        return Ok(());
    }
    let command = advice::format_rerun_command(&confirmation_flag(settings));
    Err(Failure::new(
        Exit::Unconfirmed,
        "CONFIRMATION_NEEDED",
        format!("{action} requires confirmation{}", format_target(settings)),
    )
    .why("cannot prompt because there is no terminal, CI=true is set, or --no-input was given")
    .state("nothing was changed")
    .advice(command.clone())
    .field("command", command.into()))
}

/// Asks the user to confirm an action, unless a flag has already confirmed it. Fails if the action
/// is not confirmed.
pub(crate) async fn confirm(
    settings: &Settings,
    question: ConfirmationPrompt,
) -> Result<(), Failure> {
    require_confirmable(settings, &question.action)?;
    if settings.yes {
        return Ok(());
    }
    let target = settings.connected.get().map(|cluster| format!("Target: {cluster}"));
    let lines = question.details.iter().chain(&target);
    let shown: String = lines.map(|line| escape_control_chars(line) + "\n").collect();
    let choice = match &settings.protected {
        Some(profile) => format!("The profile is protected. Type {profile} to continue:"),
        None => "[y/N]".to_owned(),
    };
    let _ = write!(
        io::stderr(),
        "{shown}{} {} ",
        escape_control_chars(&question.prompt),
        escape_control_chars(&choice)
    );
    // Read on a separate thread, so that Ctrl-C works while the prompt is waiting.
    let answer = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map(|_| line)
    });
    match answer.await {
        Ok(Ok(line)) if is_affirmative_answer(settings, line.trim()) => Ok(()),
        _ => {
            let declined = Failure::new(Exit::Unconfirmed, "DECLINED", "confirmation declined");
            Err(declined.state("nothing was changed"))
        }
    }
}

/// Asks for confirmation only if the active profile is protected.
pub(crate) async fn confirm_if_protected(settings: &Settings, what: &str) -> Result<(), Failure> {
    let Some(profile) = &settings.protected else { return Ok(()) };
    if !settings.yes && settings.connected.get().is_none() {
        Connection::new(settings).fetch_metadata().await?;
    }
    let ask = format!("Continue {what} in profile {profile}?");
    confirm(
        settings,
        ConfirmationPrompt { action: what.to_owned(), details: Vec::new(), prompt: ask },
    )
    .await
}

/// Returns a phrase such as " for cluster prod (5d0c91e2) at db1:7400". It is empty for a command that
/// does not use an existing cluster.
pub(crate) fn format_target(settings: &Settings) -> String {
    settings.connected.get().map(|cluster| format!(" for {cluster}")).unwrap_or_default()
}

/// Returns the flags that confirm an action without a prompt.
pub(crate) fn confirmation_flag(settings: &Settings) -> String {
    match &settings.protected {
        Some(profile) if settings.is_profile_bypassed => {
            let endpoints = quoted(&settings.endpoints.join(","));
            format!("--endpoint {endpoints} --confirm {}", quoted(profile))
        }
        Some(profile) => format!("--confirm {}", quoted(profile)),
        None => "--yes".to_owned(),
    }
}

fn is_affirmative_answer(settings: &Settings, answer: &str) -> bool {
    match &settings.protected {
        Some(profile) => answer == profile,
        None => ["y", "yes"].contains(&answer.to_lowercase().as_str()),
    }
}
