//! What the text of a search box means.

/// Whether the text is a filter. A bare `~` is not enough, because the names of a volume's copies have one.
fn is_filter(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["=", "<", ">", " ~", "~ ", "~\"", "~'", " in (", " in("].iter().any(|sign| text.contains(sign))
}

/// The filter for a search: the text itself if it is one, or else that each of its words is in one of the `fields`,
/// which are separated by commas.
pub(crate) fn filter(text: &str, fields: &str) -> String {
    if is_filter(text) {
        return text.to_owned();
    }
    let conditions = text.split_whitespace().map(|word| {
        // A row ends a long name with an ellipsis.
        let word = word.trim_end_matches('…').replace('\\', "\\\\").replace('"', "\\\"");
        let matches = fields.split(',').map(|field| format!("{field} ~ \"{word}\""));
        format!("({})", Vec::from_iter(matches).join(" or "))
    });
    Vec::from_iter(conditions).join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_of_a_name_is_looked_for_in_each_field() {
        assert_eq!(filter("", "name"), "");
        assert_eq!(filter("db.data~old", "name"), r#"(name ~ "db.data~old")"#);
        assert_eq!(
            filter(r#"a" b\"#, "x,y"),
            r#"(x ~ "a\"" or y ~ "a\"") and (x ~ "b\\" or y ~ "b\\")"#
        );
        for text in ["state = failed", r#"name ~ "~""#, "phase IN (lost)"] {
            assert_eq!(filter(text, "name"), text);
        }
    }
}
