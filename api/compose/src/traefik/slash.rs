//! Traefik's `redirectregex` middleware, where it only adds a slash to the URL.

use super::Labels;

/// A redirect whose replacement repeats all that its regex matches, and adds a slash. It cannot restrict access.
pub(super) struct Slash {
    /// The path with which the URL must end, if the regex spells it out.
    path: Option<String>,
}

/// What such a redirect does to the requests of a route.
pub(super) enum Effect<'a> {
    None,
    /// It adds the slash to the route's own path.
    Own,
    /// It adds the slash to this longer path.
    Below(&'a str),
    /// It adds slashes to paths that only a regex can name.
    Unknown,
}

impl Slash {
    pub fn parse(options: &Labels) -> Option<Self> {
        let regex = options.get("regex")?.replace("\\/", "/").replace("\\.", ".");
        let regex = regex.trim_start_matches('^').strip_suffix('$')?;
        let replacement = options.get("replacement")?.replace(['{', '}'], "");
        let repeated = replacement.strip_suffix('/')?;

        let path = fixed_path(regex);
        // The ingress redirects to HTTPS anyway.
        let is_whole = with_references(regex)?.replace("https?:", "https:") == repeated;
        let is_relative = repeated.starts_with('/') && path.as_deref() == Some(repeated);
        (is_whole || is_relative).then_some(Self { path })
    }

    /// `path` is the route's, without a slash at its end.
    pub fn effect(&self, path: &str) -> Effect<'_> {
        match self.path.as_deref() {
            None if path.is_empty() => Effect::Unknown,
            None => Effect::Own,
            Some(own) if path.ends_with(own) => Effect::Own,
            Some(own) if own.starts_with(&format!("{path}/")) => Effect::Below(own),
            Some(_) => Effect::None,
        }
    }
}

/// The regex with `$1`, `$2` and so on in place of its groups. `None` if groups are nested, or not closed.
fn with_references(regex: &str) -> Option<String> {
    let mut parts = regex.split('(');
    let mut text = parts.next()?.to_owned();
    for (position, part) in parts.enumerate() {
        let (_, after) = part.split_once(')')?;
        text += &format!("${}{after}", position + 1);
    }
    Some(text)
}

/// The path at the end of a regex, if it has only plain characters.
fn fixed_path(regex: &str) -> Option<String> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._~/".contains(letter);
    let text = regex.replace(['(', ')'], "");
    let end = text.rsplit(|letter| !is_plain(letter)).next()?;
    // After the colon of a scheme, the host comes first.
    let end = end.strip_prefix("//").unwrap_or(end);
    Some(end[end.find('/')?..].to_owned()).filter(|path| !path.ends_with('/'))
}
