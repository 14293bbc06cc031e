//! YAML: aliases, merge keys and tags, on the events of `granit-parser`.

use std::{borrow::Cow, collections::BTreeMap, ops::Range};

use granit_parser::{
    ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, StrInput, Tag, options,
};
use serde_json::{Map, Value};

use crate::{
    DEPTH_MAX, Document, Error, Language, Limits, OVERRIDE_TAG, RESET_TAG,
    builder::{Builder, Collection},
    error::Problem,
    lenient,
    scalar::{self, Meaning},
};

/// An event that is kept, so that an alias can repeat it.
enum Item<'a> {
    Scalar(Cow<'a, str>, Meaning),
    Open(Collection),
    Close,
    /// A tag of Compose, on the value that follows.
    Tag(&'static str),
    /// The items that it repeats.
    Alias(Range<usize>),
}

struct Reader<'a> {
    builder: Builder,
    items: Vec<Item<'a>>,
    /// The items of each anchor whose value is complete.
    anchors: BTreeMap<usize, Range<usize>>,
    /// The anchor and the first item of each open collection.
    open: Vec<(usize, usize)>,
    /// The local tags that are accepted.
    tags: &'static [&'static str],
}

pub(crate) fn parse(text: &str, limits: Limits) -> Result<Vec<Document>, Error> {
    parse_with(text, limits, &[])
}

pub(crate) fn parse_compose(text: &str, limits: Limits) -> Result<Vec<Document>, Error> {
    parse_with(text, limits, &[RESET_TAG, OVERRIDE_TAG])
}

fn parse_with(text: &str, limits: Limits, tags: &'static [&str]) -> Result<Vec<Document>, Error> {
    read(text, limits, tags).or_else(|error| match corrected(text, limits) {
        Some(text) => read(&text, limits, tags),
        None => Err(error),
    })
}

pub(crate) fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    // Block scalars and byte order marks are read as libyaml reads them.
    let options = options! {
        flow_nesting_limit: DEPTH_MAX,
        block_nesting_limit: DEPTH_MAX,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
        block_scalar_indent_at_least_one: true,
    };
    Parser::new_from_str_with_options(text, options)
}

fn read(text: &str, limits: Limits, tags: &'static [&str]) -> Result<Vec<Document>, Error> {
    let located =
        |problem: Problem, at: &Marker| problem.at(Language::Yaml, at.line(), at.col() + 1);
    let builder = Builder::new(limits);
    let mut reader =
        Reader { builder, items: Vec::new(), anchors: BTreeMap::new(), open: Vec::new(), tags };
    for next in parser(text) {
        let (event, span) = next.map_err(|error| located(problem(&error), error.marker()))?;
        reader.event(event).map_err(|problem| located(problem, &span.start))?;
    }
    Ok(reader.builder.finish())
}

/// The text with the corrections of [`lenient`], if there are any. Each takes a pass, and all passes together read no
/// more than the limit on bytes.
fn corrected(text: &str, limits: Limits) -> Option<String> {
    let (mut text, mut passes) = (text.to_owned(), 0);
    while passes * text.len() < limits.bytes {
        // A value has at most three events, with its key.
        let events = parser(&text).take(3 * limits.values);
        let Some((range, replacement)) = lenient::correction(&text, events) else { break };
        text.replace_range(range, &replacement);
        passes += 1;
    }
    (passes > 0).then_some(text)
}

fn problem(error: &ScanError) -> Problem {
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => Problem::TooDeep,
        ErrorKind::TabInBlockIndentation => Problem::syntax("indent with spaces, not with tabs"),
        _ => Problem::Syntax(error.info()),
    }
}

impl<'a> Reader<'a> {
    fn event(&mut self, mut event: Event<'a>) -> Result<(), Problem> {
        let first = self.items.len();
        if let Some(tag) = self.take_tag(&mut event) {
            self.items.push(Item::Tag(tag));
            self.builder.tag(tag)?;
        }
        let position = self.items.len();
        let item = match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                self.define(anchor_id, first);
                let is_omitted = matches!(style, ScalarStyle::Plain { implicit: true, .. });
                let text = if is_omitted { Cow::default() } else { value };
                let meaning = match (tag, style) {
                    (Some(tag), _) => scalar::tagged(core_name(&tag)?, &text)?,
                    (None, ScalarStyle::Plain { .. }) => scalar::plain(&text),
                    (None, _) => Meaning::Text,
                };
                Item::Scalar(text, meaning)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                self.begin(Collection::List, (anchor_id, first), tag.as_deref())?
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                self.begin(Collection::Object, (anchor_id, first), tag.as_deref())?
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                if let Some((anchor, first)) = self.open.pop() {
                    self.define(anchor, first);
                }
                Item::Close
            }
            Event::Alias { anchor_id, .. } => {
                let circular = || Problem::syntax("an alias is used inside its own anchor");
                Item::Alias(self.anchors.get(&anchor_id).ok_or_else(circular)?.clone())
            }
            _ => return Ok(()),
        };
        self.items.push(item);
        build(&mut self.builder, &self.items, position)
    }

    /// Removes an accepted local tag from an event.
    fn take_tag(&self, event: &mut Event<'a>) -> Option<&'static str> {
        let (Event::Scalar { tag, .. }
        | Event::SequenceStart { tag, .. }
        | Event::MappingStart { tag, .. }) = event
        else {
            return None;
        };
        let parts = tag.as_ref()?.parts();
        let found = self.tags.iter().find(|one| one.split_at(1) == parts)?;
        *tag = None;
        Some(found)
    }

    fn begin(
        &mut self,
        collection: Collection,
        (anchor, first): (usize, usize),
        tag: Option<&Tag>,
    ) -> Result<Item<'a>, Problem> {
        tag.map(core_name).transpose()?;
        self.open.push((anchor, first));
        Ok(Item::Open(collection))
    }

    /// Defines an anchor whose last item is the next one. The id 0 means that there is no anchor.
    fn define(&mut self, anchor: usize, first: usize) {
        if anchor != 0 {
            self.anchors.insert(anchor, first..self.items.len() + 1);
        }
    }
}

/// Passes an item to the builder, which counts each repetition. An alias within an alias is inside a collection, so
/// the builder's limit on depth bounds the recursion.
fn build(builder: &mut Builder, items: &[Item<'_>], position: usize) -> Result<(), Problem> {
    match &items[position] {
        Item::Scalar(text, _) if builder.expects_key() => builder.key(text),
        Item::Scalar(_, Meaning::Null) => builder.null(),
        Item::Scalar(text, Meaning::Text) => builder.string(text),
        Item::Scalar(text, Meaning::Literal(value)) => builder.literal(value.clone(), text),
        Item::Tag(tag) => builder.tag(tag),
        Item::Open(collection) => builder.open(*collection),
        Item::Close => {
            builder.close_with(merge);
            Ok(())
        }
        Item::Alias(range) => range.clone().try_for_each(|one| build(builder, items, one)),
    }
}

/// The name of one of YAML's own tags, such as `int` for `!!int`. It is empty for another global tag, which has no
/// effect. A local tag is refused, because ignoring it would change what the document means.
fn core_name(tag: &Tag) -> Result<&str, Problem> {
    match tag.parts() {
        ("!", name @ ("reset" | "override")) => Err(Problem::syntax(format!(
            "the tag !{name} is for merging Compose files; only `palisade up` and `convert` read it"
        ))),
        (handle, name)
            if handle.starts_with('!') || (handle.is_empty() && name.starts_with('!')) =>
        {
            Err(Problem::syntax(
                "tags are not supported; put quotes around text that begins with `!`",
            ))
        }
        _ => Ok(tag.core_suffix().unwrap_or_default()),
    }
}

/// Applies the key `<<`: an object's own keys win, then those of the earlier merged object.
fn merge(object: &mut Map<String, Value>) {
    let sources = match object.get_mut("<<") {
        Some(Value::Array(items)) if items.iter().all(Value::is_object) => std::mem::take(items),
        Some(source @ Value::Object(_)) => vec![source.take()],
        _ => return,
    };
    object.remove("<<");
    for source in sources {
        let Value::Object(fields) = source else { continue };
        for (key, value) in fields {
            object.entry(key).or_insert(value);
        }
    }
}
