//! Prints a listing page by page, with the same result as if it were printed at once.

use super::write;
use crate::args::format::Format;
use crate::config::Settings;
use crate::error::Failure;

/// The text that follows the last entry in JSON output.
const JSON_END: &[u8] = b"\n  ]\n}\n";

/// Joins pages, each of which is rendered as a complete result whose data is a list.
pub(crate) struct PagePrinter {
    format: Format,
    has_printed: bool,
}

impl PagePrinter {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self { format: settings.format, has_printed: false }
    }

    /// Prints a page that has at least one entry.
    pub(crate) fn print(&mut self, page: &[u8]) -> Result<(), Failure> {
        let (head, entries) = self.split(page);
        let separator: &[u8] = if self.format == Format::Json { b"," } else { b"" };
        write(&[if self.has_printed { separator } else { head }, entries].concat())?;
        self.has_printed = true;
        Ok(())
    }

    /// Ends the listing. `empty_page` is printed if there were no entries.
    pub(crate) fn finish(self, empty_page: &[u8]) -> Result<(), Failure> {
        match self.format {
            _ if !self.has_printed => write(empty_page),
            Format::Json => write(JSON_END),
            _ => Ok(()),
        }
    }

    /// Splits a page into the text that precedes its first entry, and the text of its entries.
    fn split<'a>(&self, page: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let find = |wanted: u8| page.iter().position(|byte| *byte == wanted);
        let (page, head_end) = match self.format {
            Format::Jsonl | Format::Name | Format::Name0 => (page, None),
            Format::Json => (page.strip_suffix(JSON_END).unwrap_or(page), find(b'[')),
            Format::Table | Format::Wide | Format::Tsv | Format::Raw | Format::Svg => {
                (page, find(b'\n'))
            }
        };
        page.split_at(head_end.map_or(0, |index| index + 1))
    }
}
