//! Accepts common forms that YAML 1.2 forbids but libyaml reads, because users' files have them. The parser says where
//! it stopped, and the text is corrected there.

use granit_parser::{ErrorKind, Event, ParseResult, StructureStyle};

/// The first correction that a text needs: the byte range and its replacement. Lines keep their numbers.
pub(crate) fn correction<'a>(
    text: &str,
    mut events: impl Iterator<Item = ParseResult<'a>>,
) -> Option<(std::ops::Range<usize>, String)> {
    let mut brackets = 0_usize;
    let error = loop {
        match events.next()? {
            Ok((
                Event::SequenceStart { style: StructureStyle::Flow, .. }
                | Event::MappingStart { style: StructureStyle::Flow, .. },
                _,
            )) => brackets += 1,
            Ok((Event::SequenceEnd { .. } | Event::MappingEnd { .. }, _)) => {
                brackets = brackets.saturating_sub(1);
            }
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    let at = error.marker().byte_offset()?;
    let (before, after) = text.split_at_checked(at)?;
    match error.kind() {
        // `"text"# comment`
        ErrorKind::CommentNotSeparated if after.starts_with('#') => Some((at..at, " ".to_owned())),
        // `[tar, -xf, -]`
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if after.starts_with('-') => {
            Some((at..at + 1, "'-'".to_owned()))
        }
        // Indentation has no meaning between brackets.
        ErrorKind::TabInBlockIndentation if brackets > 0 => {
            let start = before.trim_end_matches([' ', '\t']).len();
            before[start..].contains('\t').then(|| (start..at, " ".repeat(at - start)))
        }
        _ => None,
    }
}
