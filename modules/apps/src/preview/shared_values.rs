//! Finds the values with which a copy could act as production, besides the credentials in its variables.

use std::net::IpAddr;

use palisade_credentials::credential_in;

/// The value, if it is the URL of a host outside the app. The path of a webhook is its password.
pub(super) fn outside_url(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once("://")?;
    let host = rest.split(['/', '?']).next()?.rsplit('@').next()?.split(':').next()?;
    let is_outside = match host.parse::<IpAddr>() {
        Ok(address) => !address.is_loopback() && !address.is_unspecified(),
        // The names of services have no dot.
        Err(_) => host.contains('.') && host.rsplit('.').next() != Some("localhost"),
    };
    is_outside.then_some(value)
}

/// The private key that a mounted file is, or the credentials in its lines, as `.env`, INI and YAML write them.
pub(super) fn in_file(text: &str) -> Vec<&str> {
    if text.contains("PRIVATE KEY-----") {
        return vec![text.trim()];
    }
    text.lines().filter_map(in_line).collect()
}

fn in_line(line: &str) -> Option<&str> {
    let (name, value) = line.trim().trim_start_matches("export ").split_once(['=', ':'])?;
    let name = name.trim().trim_matches('"');
    let value = value.trim().trim_end_matches(',').trim_matches(['"', '\'']);
    // In many files, `key` names a field. Programs and templates assign expressions.
    let is_setting = name != "key"
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.-".contains(letter))
        && !value.contains([' ', '(', '[', '{'])
        && !value.starts_with(['/', '$']);
    let is_variable = !name.contains(char::is_lowercase);
    let found = credential_in(name, value).or_else(|| outside_url(value).filter(|_| is_variable));
    found.filter(|_| is_setting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_by_its_credentials_and_the_outside_urls_of_its_variables() {
        let text = "export MAIL_KEY='a'\n  password: b\nHOOK=https://chat.test/c\nDB=http://db:80/\nDEBUG=0\n\
                    # TOKEN=old\nkey: id\ntoken = read(file)\ndocs: https://docs.test/\nOWN=http://127.0.0.1/";
        assert_eq!(in_file(text), ["a", "b", "https://chat.test/c"]);
    }
}
