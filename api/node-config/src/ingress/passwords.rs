//! The users of an htpasswd file.

use std::{borrow::Cow, collections::BTreeMap, fmt};

use encoding_rs::{Encoding, UTF_8, mem::decode_latin1};
use serde::{Deserialize, Serialize};

/// A check at either limit takes about a second. Caddy's default cost is 14.
const BCRYPT_COST_MAX: u32 = 14;
const SHA_ROUNDS_MAX: u32 = 1_000_000;

const UNKNOWN: &str = "has no bcrypt, MD5, SHA-1, SHA-256 or SHA-512 hash";
const DAMAGED: &str = "has an incomplete or damaged hash";
const TOO_SLOW: &str = "has a hash with a bcrypt cost above 14, or more than a million rounds";

/// Password hashes by user name.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Passwords {
    /// The hashes, as they are in the file.
    pub users: BTreeMap<String, String>,
}

/// Omits the users.
impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

impl Passwords {
    /// Reads a file. Also returns why the first line that it skips is unusable, in words that quote nothing of it.
    #[must_use]
    pub fn parse(file: &[u8]) -> (Self, Option<String>) {
        let (mut users, mut problem) = (BTreeMap::new(), None);
        let text = decode(file).replace("\r\n", "\n");
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            let line = line.trim_start_matches('\u{feff}').trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            // A third field is a comment.
            let mut fields = line.split(':').map(str::trim);
            let (user, hash) = (fields.next().unwrap_or_default(), fields.next());
            let hash = hash.filter(|_| !user.is_empty()).ok_or("is not `user:hash`");
            let hash = hash.and_then(|hash| check(hash).map(|()| hash));
            // As in Apache and nginx, a user's first line counts, even one that locks the user out.
            users.entry(user.to_owned()).or_insert(hash.unwrap_or_default().to_owned());
            if let Err(why) = hash {
                problem.get_or_insert_with(|| format!("line {number} {why}"));
            }
        }
        users.retain(|_, hash| !hash.is_empty());
        (Self { users }, problem)
    }
}

/// UTF-16 by its byte order mark, as PowerShell's `>` writes it, or else UTF-8, or else Latin-1.
///
/// It refuses nothing, because the file is a stored secret, and its users would be locked out.
fn decode(file: &[u8]) -> Cow<'_, str> {
    match Encoding::for_bom(file) {
        Some((utf16, _)) if utf16 != UTF_8 => {
            utf16.decode_with_bom_removal(file.as_chunks::<2>().0.as_flattened()).0
        }
        _ => str::from_utf8(file).map_or_else(|_| decode_latin1(file), Cow::Borrowed),
    }
}

fn check(hash: &str) -> Result<(), &'static str> {
    let work = |text: &str, least, most| match text.parse::<u32>() {
        Ok(work) if work > most => Err(TOO_SLOW),
        Ok(work) if work >= least => Ok(()),
        _ => Err(DAMAGED),
    };
    let sha_length = |kind| if kind == "5" { 43 } else { 86 };
    let (digest, length) = match Vec::from_iter(hash.split('$'))[..] {
        ["", "2a" | "2b" | "2y", cost, rest] => {
            work(cost, 4, BCRYPT_COST_MAX)?;
            (rest, 53)
        }
        ["", "apr1" | "1", salt, digest] if salt.len() <= 8 => (digest, 22),
        ["", kind @ ("5" | "6"), salt, digest] if salt.len() <= 16 => (digest, sha_length(kind)),
        ["", kind @ ("5" | "6"), rounds, salt, digest] if salt.len() <= 16 => {
            work(rounds.strip_prefix("rounds=").ok_or(DAMAGED)?, 1000, SHA_ROUNDS_MAX)?;
            (digest, sha_length(kind))
        }
        ["", "", ..] => return Err("has `$$`, which stands for `$` only in a Compose file"),
        _ => (hash.strip_prefix("{SHA}").ok_or(UNKNOWN)?, 28),
    };
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"./+=".contains(&byte);
    (digest.len() == length && digest.bytes().all(is_digit)).then_some(()).ok_or(DAMAGED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_found_in_each_encoding() {
        let line = "jörg:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
        let marked = format!("\u{feff}{line}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let latin1 = line.chars().map(|letter| u8::try_from(letter).unwrap()).collect();
        let files: [Vec<u8>; 4] =
            [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), marked.as_str().into(), latin1];
        for file in files {
            let (passwords, problem) = Passwords::parse(&file);
            assert!(passwords.users.contains_key("jörg") && problem.is_none(), "{file:?}");
        }
    }
}
