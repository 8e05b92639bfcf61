//! Output formats and colour modes.

use clap::ValueEnum;

/// How an answer is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns
    #[default]
    Table,
    /// More columns
    Wide,
    /// One JSON document
    Json,
    /// A JSON object a line
    Jsonl,
    /// Tab-separated, every column
    Tsv,
    /// Only names
    Name,
    /// A value's bytes, even to a terminal
    Raw,
    /// A picture: `ring export`
    Svg,
}

impl Format {
    /// Whether a program reads the answer, and so the errors.
    pub(crate) fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::Jsonl)
    }
}

/// When colour is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    /// On a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    Always,
    Never,
}
