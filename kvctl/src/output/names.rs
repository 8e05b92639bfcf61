//! The formats `name` and `name0`, whose output other programs pass on as arguments.

use crate::args::format::Format;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key::to_display_string;
use bytes::Bytes;

/// The names in a command's result. A key may contain any bytes.
#[derive(Debug, Default)]
pub(crate) struct Names(Vec<Bytes>);

impl<T: Into<Bytes>> FromIterator<T> for Names {
    fn from_iter<I: IntoIterator<Item = T>>(names: I) -> Self {
        Self(names.into_iter().map(Into::into).collect())
    }
}

impl Names {
    pub(crate) fn one(name: impl Into<Bytes>) -> Self {
        Self(vec![name.into()])
    }

    pub(crate) fn render(&self, settings: &Settings) -> Result<Vec<u8>, Failure> {
        let mut output = Vec::new();
        self.0.iter().try_for_each(|name| append_name(settings, name, &mut output))?;
        Ok(output)
    }
}

/// Appends a name and its terminator. The name is exact, except that it is escaped on a terminal.
/// Fails if a reader would mistake the name for other names.
pub(crate) fn append_name(
    settings: &Settings,
    name: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), Failure> {
    let terminator = if settings.format == Format::Name0 { 0 } else { b'\n' };
    if settings.is_on_screen {
        output.extend(to_display_string(name).bytes());
    } else if name.contains(&0) {
        let advice = "use -o json, which also has each key in base64";
        return Err(unrepresentable_error(name, "a NUL byte").advice(advice));
    } else if name.contains(&terminator) {
        let advice = "use -o name0 with xargs -0, or -o json";
        return Err(unrepresentable_error(name, "a line break").advice(advice));
    } else {
        output.extend(name);
    }
    output.push(terminator);
    Ok(())
}

fn unrepresentable_error(name: &[u8], content: &str) -> Failure {
    let what = format!("cannot print {} in this output format", to_display_string(name));
    Failure::new(Exit::Usage, "USAGE", what)
        .why(format!("it contains {content}, which this format cannot represent"))
}
