//! Tells the variables that hold credentials from ordinary ones.

/// A word in a variable's name that makes it a credential, or the end of one, as in `PGPASSWORD`.
const ENDINGS: [&str; 6] = ["APIKEY", "CREDENTIALS", "PASSWD", "PASSWORD", "SECRET", "TOKEN"];
/// These also end ordinary words, so they count only by themselves.
const WORDS: [&str; 6] = ["KEY", "KEYS", "PASS", "PASSPHRASE", "PW", "PWD"];
/// The values of settings such as `ALLOW_EMPTY_PASSWORD`.
const NO_VALUES: [&str; 9] = ["", "0", "1", "false", "no", "off", "on", "true", "yes"];

/// The part of a variable's value that is a credential.
#[must_use]
pub fn credential_in<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    let user = value.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
    if let Some((_, password)) = user.and_then(|(user, _)| user.split_once(':')) {
        return Some(password).filter(|password| !password.is_empty());
    }

    let name = name.to_ascii_uppercase();
    let is_telling =
        |word: &str| WORDS.contains(&word) || ENDINGS.iter().any(|ending| word.ends_with(ending));
    let has_word = name.split(|letter: char| !letter.is_ascii_alphabetic()).any(is_telling);
    // A path is no credential. The secret behind it is compared by itself.
    let is_path = name.ends_with("_FILE") || value.starts_with("/run/secrets/");
    let has_value = !NO_VALUES.contains(&value.to_ascii_lowercase().as_str());
    (has_word && has_value && !is_path).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_known_by_its_name_or_its_url() {
        for (name, value, credential) in [
            ("STRIPE_KEY", "sk", Some("sk")),
            ("PGPASSWORD", "pw", Some("pw")),
            ("mail.apiKey", "k", Some("k")),
            ("MAIL_URL", "smtp://shop:p@w@mail.test:25", Some("p@w")),
            ("SITE", "https://shop.test:8443/", None),
            ("TZ", "UTC", None),
            ("KEYBOARD_MONKEY", "us", None),
            ("ALLOW_EMPTY_PASSWORD", "Yes", None),
            ("POSTGRES_PASSWORD_FILE", "/run/pw", None),
        ] {
            assert_eq!(credential_in(name, value), credential, "{name}={value}");
        }
    }
}
