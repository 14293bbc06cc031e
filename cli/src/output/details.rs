//! Leaves the details of other programs' errors out of tables and messages, unless the user has asked for them.

use std::{
    borrow::Cow,
    sync::atomic::{AtomicBool, Ordering},
};

use super::Format;

static ARE_WANTED: AtomicBool = AtomicBool::new(false);
static WERE_OMITTED: AtomicBool = AtomicBool::new(false);

/// Takes the output format of this process.
pub(crate) fn note(format: Format) {
    ARE_WANTED.store(format != Format::Table, Ordering::Relaxed);
}

/// A message as the user should see it.
pub(crate) fn shown(message: &str) -> Cow<'_, str> {
    if ARE_WANTED.load(Ordering::Relaxed) {
        return Cow::Borrowed(message);
    }
    let short = palisade_values::details::omit(message);
    WERE_OMITTED.fetch_or(matches!(short, Cow::Owned(_)), Ordering::Relaxed);
    short
}

/// Says once how to get what was left out.
pub(crate) fn say_if_omitted() {
    if WERE_OMITTED.swap(false, Ordering::Relaxed) {
        super::say("note: `-o wide` shows all that the failed program printed");
    }
}
