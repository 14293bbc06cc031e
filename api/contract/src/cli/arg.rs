//! Arguments and flags of a declared command.

use serde_json::Value;

/// Turns the user's text into the value of an input field. The error is shown after the flag's name.
pub type ValueParser = fn(&str) -> Result<Value, String>;

/// How an argument is written on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgShape {
    /// One positional argument.
    Positional,
    /// One or more positional arguments. The method is called once for each.
    Each,
    /// `--name VALUE`, repeatable if the field is a list.
    Flag,
    /// `--name`, which sets the field to `true`.
    Switch,
}

/// An argument or flag that sets one field of the method's input.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CliArg {
    /// The input field. A nested field has slashes, as in `quotas/memory`, and is text unless it has a parser.
    pub field: &'static str,
    /// One line of help.
    pub help: &'static str,
    /// How it is written.
    pub shape: ArgShape,
    /// The flag's name. Default: the last part of the field, in kebab case.
    pub long: Option<&'static str>,
    /// The placeholder in the help. Default: the name in upper case.
    pub value_name: Option<&'static str>,
    /// Whether it must be given.
    pub is_required: bool,
    /// The field whose flag makes this one optional.
    pub unless: Option<&'static str>,
    /// Its parser. Default: by the field's type.
    pub parser: Option<ValueParser>,
    /// Whether the user gives a file, which the parser reads. Only such an argument may set a secret field.
    pub is_file: bool,
}

impl CliArg {
    fn new(shape: ArgShape, field: &'static str, help: &'static str) -> Self {
        let is_required = matches!(shape, ArgShape::Positional | ArgShape::Each);
        let (long, value_name, unless, parser) = (None, None, None, None);
        Self { field, help, shape, long, value_name, is_required, unless, parser, is_file: false }
    }

    /// A required positional argument.
    #[must_use]
    pub fn positional(field: &'static str, help: &'static str) -> Self {
        Self::new(ArgShape::Positional, field, help)
    }

    /// One or more positional arguments. The method is called once for each, and the first error ends the command.
    #[must_use]
    pub fn each(field: &'static str, help: &'static str) -> Self {
        Self::new(ArgShape::Each, field, help)
    }

    /// An optional flag with a value.
    #[must_use]
    pub fn flag(field: &'static str, help: &'static str) -> Self {
        Self::new(ArgShape::Flag, field, help)
    }

    /// A flag without a value, which sets the field to `true`.
    #[must_use]
    pub fn switch(field: &'static str, help: &'static str) -> Self {
        Self::new(ArgShape::Switch, field, help)
    }

    /// `--tenant`, for a method that acts in one tenant.
    pub fn tenant() -> Self {
        let help = "Tenant, or _ for the cluster itself [default: the context's, or your own]";
        Self::flag("tenant", help).value_name("NAME")
    }

    /// Sets the flag's name.
    #[must_use]
    pub fn long(self, long: &'static str) -> Self {
        Self { long: Some(long), ..self }
    }

    /// Sets the placeholder in the help.
    #[must_use]
    pub fn value_name(self, name: &'static str) -> Self {
        Self { value_name: Some(name), ..self }
    }

    /// Makes a flag required.
    #[must_use]
    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Makes a flag required unless the flag for `field` is given.
    #[must_use]
    pub fn required_unless(self, field: &'static str) -> Self {
        Self { unless: Some(field), ..self }
    }

    /// Sets the parser.
    #[must_use]
    pub fn parser(self, parser: ValueParser) -> Self {
        Self { parser: Some(parser), ..self }
    }

    /// Takes the path of a file, whose content `read` turns into the value.
    #[must_use]
    pub fn file(self, read: ValueParser) -> Self {
        Self { is_file: true, ..self.value_name("FILE").parser(read) }
    }

    /// Takes a size such as `512Mi`, for a field in bytes.
    #[must_use]
    pub fn size(self) -> Self {
        self.value_name("SIZE").parser(|text| palisade_values::size::parse(text).map(Value::from))
    }

    /// Takes a duration such as `1m30s`, for a field in whole seconds.
    #[must_use]
    pub fn seconds(self) -> Self {
        self.value_name("DURATION").parser(|text| {
            let duration = palisade_values::duration::parse_flag(text)?;
            let seconds = (duration.subsec_nanos() == 0).then(|| duration.as_secs().into());
            seconds.ok_or_else(|| "must be a whole number of seconds".to_owned())
        })
    }

    /// The top-level input field that it sets, or sets a part of.
    #[must_use]
    pub(crate) fn top_field(&self) -> &'static str {
        self.field.split_once('/').map_or(self.field, |(top, _)| top)
    }
}

/// Reads a small text file for [`CliArg::file`], without a byte order mark and without space at either end.
///
/// # Errors
/// The file cannot be read, is not UTF-8, or has more than `bytes_max` bytes.
pub fn text_file(path: &str, bytes_max: usize) -> Result<serde_json::Value, String> {
    use std::io::Read;

    let mut text = String::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(bytes_max as u64 + 1).read_to_string(&mut text));
    match read.map_err(|error| format!("cannot read the file as UTF-8 text: {error}"))? {
        size if size > bytes_max => Err(format!("the file has more than {bytes_max} bytes")),
        _ => Ok(text.trim_start_matches('\u{feff}').trim().into()),
    }
}
