//! The password hashes that `htpasswd`, `openssl passwd` and `caddy hash-password` write.

use base64::{Engine, prelude::BASE64_STANDARD};
use md5::{Digest, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use sha_crypt::{PasswordVerifier, ShaCrypt};
use subtle::ConstantTimeEq;

/// Whether a hash is that of a password. This can take a second.
pub(super) fn matches(hash: &str, password: &[u8]) -> bool {
    let computed = match Vec::from_iter(hash.split('$'))[..] {
        ["", "2a" | "2b" | "2y", ..] => return bcrypt::verify(password, hash).unwrap_or(false),
        ["", "5" | "6", ..] => return ShaCrypt::default().verify_password(password, hash).is_ok(),
        ["", kind @ ("apr1" | "1"), salt, _] => md5_crypt(&format!("${kind}$"), salt, password),
        _ => {
            let sum = digest(&SHA1_FOR_LEGACY_USE_ONLY, password);
            format!("{{SHA}}{}", BASE64_STANDARD.encode(sum))
        }
    };
    computed.as_bytes().ct_eq(hash.as_bytes()).into()
}

/// MD5-crypt. Apache's variant, which is the default of `htpasswd`, differs only in its prefix.
fn md5_crypt(prefix: &str, salt: &str, password: &[u8]) -> String {
    const DIGITS: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const GROUPS: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let (mut text, salt) = (format!("{prefix}{salt}$"), salt.as_bytes());
    let filler = md5(&[password, salt, password]).into_iter().cycle();
    let mut tail = Vec::from_iter(filler.take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        tail.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut sum = md5(&[password, prefix.as_bytes(), salt, &tail]);
    for round in 0..1000 {
        let (first, last) =
            if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let unless = |period: i32, part| if round % period == 0 { &[][..] } else { part };
        sum = md5(&[first, unless(3, salt), unless(7, password), last]);
    }
    for group in GROUPS {
        let value = group.iter().fold(0, |value, at| value << 8 | usize::from(sum[*at]));
        text.extend((0..=group.len()).map(|digit| char::from(DIGITS[value >> (6 * digit) & 63])));
    }
    text
}
