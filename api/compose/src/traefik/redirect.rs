//! Traefik's `redirectregex` middleware, where it replaces a fixed start of the URL.

use serde_json::{Value, json};

use super::{Labels, is_true};

pub(super) struct Redirect {
    /// `http`, `https` or `https?`.
    scheme: String,
    /// What follows the scheme. The first that matches counts.
    starts: Vec<String>,
    replacement: String,
    /// Whether the rest of the URL follows the replacement.
    keeps_rest: bool,
    is_permanent: bool,
}

/// What a redirect does to the requests of a route.
pub(super) enum Effect {
    None,
    /// It changes only the scheme.
    ToHttps,
    /// The route's `redirect`.
    All(Value),
    /// A longer path, and the `redirect` of a route for it.
    Below(String, Value),
    /// It cuts or joins the URL within a path segment, which a route cannot.
    WithinSegment,
}

impl Redirect {
    pub fn parse(options: &Labels) -> Option<Self> {
        let regex = options.get("regex")?.replace("\\/", "/").replace("\\.", ".");
        let (scheme, rest) =
            regex.trim_start_matches('^').trim_end_matches('$').split_once("://")?;
        let start = rest.strip_suffix("(.*)").or(rest.strip_suffix("(.+)"))?;
        let starts = match start.strip_prefix("(?:www.)?") {
            Some(bare) => vec![format!("www.{bare}"), bare.to_owned()],
            None => vec![start.to_owned()],
        };
        let replacement = options.get("replacement")?;
        let fixed = replacement.strip_suffix("${1}").or(replacement.strip_suffix("$1"));
        let (keeps_rest, replacement) = (fixed.is_some(), fixed.unwrap_or(replacement).to_owned());
        let is_fixed =
            |text: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || "-._~/:".contains(it));
        let is_permanent = options.get("permanent").is_some_and(|value| is_true(value));
        let is_simple = matches!(scheme, "http" | "https" | "https?")
            && is_fixed(&starts[0])
            && is_fixed(&replacement);
        is_simple.then(|| Self {
            scheme: scheme.to_owned(),
            starts,
            replacement,
            keeps_rest,
            is_permanent,
        })
    }

    pub fn effect(&self, host: &str, path: &str, is_plain: bool) -> Effect {
        let (own, scheme) = (format!("{host}{path}/"), if is_plain { "http" } else { "https" });
        if ![scheme, "https?"].contains(&self.scheme.as_str()) {
            return Effect::None;
        }
        let is_glued = self.keeps_rest && !self.replacement.ends_with('/');
        for start in &self.starts {
            if let Some(rest) = own.strip_prefix(start) {
                if rest.is_empty() && is_glued {
                    return Effect::WithinSegment;
                }
                let redirect = self.to(rest);
                let is_own = |scheme| redirect["to"] == format!("{scheme}://{host}{path}");
                return match (is_own(scheme), is_own("https")) {
                    (true, _) => Effect::None,
                    (_, true) => Effect::ToHttps,
                    _ => Effect::All(redirect),
                };
            } else if start.starts_with(&own) {
                if start.ends_with(['-', '_', '.', '~', ':']) || is_glued && start.ends_with('/') {
                    return Effect::WithinSegment;
                }
                let path = start[host.len()..].trim_end_matches('/');
                return Effect::Below(path.to_owned(), self.to(""));
            }
        }
        Effect::None
    }

    fn to(&self, rest: &str) -> Value {
        let whole = format!("{}{rest}", self.replacement);
        let trimmed = Some(whole.trim_end_matches('/')).filter(|it| !it.is_empty()).unwrap_or("/");
        let mut redirect = match self.keeps_rest {
            true => json!({"to": trimmed}),
            false => json!({"to": self.replacement, "keepPath": false}),
        };
        if !self.is_permanent {
            redirect["status"] = json!(307);
        }
        redirect
    }
}
