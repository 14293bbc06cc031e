//! The user's terminal during `exec -t`.

use std::io::{self, IsTerminal};

use palisade_tunnel::Size;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::output;

/// The terminal's size, or 80 by 24 without one.
pub(super) fn size() -> Size {
    let found = tcgetwinsize(io::stdout()).or_else(|_| tcgetwinsize(io::stdin())).ok();
    let found = found.filter(|size| size.ws_col > 0 && size.ws_row > 0);
    let (columns, rows) = found.map_or((80, 24), |size| (size.ws_col, size.ws_row));
    Size { columns, rows }
}

/// Passes every key on as it is typed, until it is dropped.
pub(super) struct RawMode(Termios);

impl RawMode {
    /// `None` if standard input is not a terminal.
    pub(super) fn enter() -> io::Result<Option<Self>> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        if let Err(error) = tcsetattr(io::stdin(), OptionalActions::Now, &self.0) {
            output::say(format!("cannot restore the terminal: {error}; run `reset`"));
        }
    }
}
