//! Output formats and color modes.

use clap::ValueEnum;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Table with aligned columns
    #[default]
    Table,
    /// Table with additional columns
    Wide,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// Tab-separated values with all columns
    Tsv,
    /// Names only, one per line
    Name,
    /// Names only, each followed by a NUL byte, for `xargs -0`
    Name0,
    /// Unescaped value bytes, even if the output is a terminal
    Raw,
    /// SVG image (`ring export` only)
    Svg,
}

impl Format {
    /// Returns whether the format is JSON or JSONL. With these formats, kvctl also prints errors as
    /// JSON.
    pub(crate) fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::Jsonl)
    }

    /// Returns whether the format prints only names.
    pub(crate) fn is_names(self) -> bool {
        matches!(self, Self::Name | Self::Name0)
    }
}

/// The values of `--color`, which controls when output is colored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    /// Use color on a terminal unless NO_COLOR is set
    #[default]
    Auto,
    Always,
    Never,
}
