//! Defines a command that consists of subcommands.

use crate::command::{Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use futures_util::future::BoxFuture;

/// Defines the enum of a command's subcommands, and forwards each operation to the selected one. The
/// type of a variant implements `Run`, unless it is marked as `#[subcommand]`.
macro_rules! subcommands {
    ($(#[$doc:meta])* $name:ident { $($(#[$kind:ident])? $variant:ident($arguments:ty),)* }) => {
        $(#[$doc])*
        #[derive(Debug, clap::Subcommand)]
        pub(crate) enum $name {
            $($(#[command($kind)])? $variant($arguments),)*
        }

        impl Dispatch for $name {
            fn properties(&self) -> Properties {
                match self { $(Self::$variant(command) => Dispatch::properties(command),)* }
            }

            fn validate(&self) -> Result<(), Failure> {
                match self { $(Self::$variant(command) => Dispatch::validate(command),)* }
            }

            fn start<'a>(self, settings: &'a Settings, connection: &'a Connection) -> CommandFuture<'a> {
                match self { $(Self::$variant(command) => command.start(settings, connection),)* }
            }

            fn collect_schemas(definition: &clap::Command, path: &str, found: &mut Vec<(String, Schema)>) {
                // clap lists the subcommands in the order of the variants.
                let collectors = [$(<$arguments>::collect_schemas as SchemaCollector),*];
                for (child, collect) in definition.get_subcommands().zip(collectors) {
                    collect(child, format!("{path} {}", child.get_name()).trim_start(), found);
                }
            }
        }
    };
}

/// Defines the enum of the top-level commands, and the topics under which the help lists them.
macro_rules! topics {
    ($($topic:literal { $($(#[$kind:ident])? $variant:ident($arguments:ty),)* })*) => {
        subcommands! { Command { $($($(#[$kind])? $variant($arguments),)*)* } }

        /// Each topic, with the number of consecutive commands that belong to it.
        const TOPICS: &[(&str, usize)] = &[$(($topic, [$(stringify!($variant)),*].len())),*];
    };
}

pub(super) use {subcommands, topics};

pub(super) type CommandFuture<'a> = BoxFuture<'a, Result<Exit, Failure>>;

pub(super) type SchemaCollector = fn(&clap::Command, &str, &mut Vec<(String, Schema)>);

/// A command, with or without subcommands.
pub(crate) trait Dispatch {
    fn properties(&self) -> Properties;

    fn validate(&self) -> Result<(), Failure>;

    /// Returns the future that runs the command. It is boxed to keep the caller's state small.
    fn start<'a>(self, settings: &'a Settings, connection: &'a Connection) -> CommandFuture<'a>;

    /// Appends the path of each command, such as `nodes list`, with each of its schemas.
    fn collect_schemas(definition: &clap::Command, path: &str, found: &mut Vec<(String, Schema)>);
}

impl<T: Run + 'static> Dispatch for T {
    fn properties(&self) -> Properties {
        Run::properties(self)
    }

    fn validate(&self) -> Result<(), Failure> {
        Run::validate(self)
    }

    fn start<'a>(self, settings: &'a Settings, connection: &'a Connection) -> CommandFuture<'a> {
        Box::pin(self.run(settings, connection))
    }

    fn collect_schemas(_: &clap::Command, path: &str, found: &mut Vec<(String, Schema)>) {
        found.extend(T::SCHEMAS.iter().map(|schema| (path.to_owned(), *schema)));
    }
}
