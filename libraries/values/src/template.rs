//! Text with references in it: `${NAME}` is a variable, `${secret:name}` is a secret, and `$${` is a literal `${`.
//! Any other `$` is literal.

use crate::quoted;

/// A piece of a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// Literal text.
    Text(&'a str),
    /// The name of a variable.
    Variable(&'a str),
    /// The name of a secret.
    Secret(&'a str),
}

/// Splits a template into its parts.
///
/// # Errors
/// A `${` has no closing brace.
pub fn parse(mut text: &str) -> Result<Vec<Part<'_>>, String> {
    let mut parts = Vec::new();
    while let Some((before, after)) = text.split_once("${") {
        if let Some(before) = before.strip_suffix('$') {
            parts.extend([Part::Text(before), Part::Text("${")]);
            text = after;
            continue;
        }
        let (name, rest) = after.split_once('}').ok_or_else(|| {
            format!(
                "has \"${{\" without \"}}\" before {}; write $${{ for a literal ${{",
                quoted(after)
            )
        })?;
        parts.push(Part::Text(before));
        parts.push(name.strip_prefix("secret:").map_or(Part::Variable(name), Part::Secret));
        text = rest;
    }
    parts.push(Part::Text(text));
    Ok(parts)
}

/// The template that expands to exactly this text.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace("${", "$${")
}

/// The variable that holds the number of a named port: `PORT_ADMIN_UI` for `admin-ui`.
#[must_use]
pub fn port_variable(port: &str) -> String {
    let upper = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    "PORT_".chars().chain(port.chars().map(upper)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> String {
        let show = |part| match part {
            Part::Text(text) => text.to_owned(),
            Part::Variable(name) => format!("<{name}>"),
            Part::Secret(name) => format!("[{name}]"),
        };
        parse(text).unwrap().into_iter().map(show).collect()
    }

    #[test]
    fn only_braced_references_are_expanded() {
        assert_eq!(render("a ${PORT}${secret:db} $host $$ é$"), "a <PORT>[db] $host $$ é$");
        assert_eq!(render("$${HOME} $${ ${A}"), "${HOME} ${ <A>");
        assert!(parse("listen ${PORT;").unwrap_err().contains("\"PORT;\""));
    }
}
