//! Disk images and their signatures.
//!
//! A signature is Ed25519 over the 32 bytes of the file's SHA-256:
//!
//! ```sh
//! openssl genpkey -algorithm ed25519 -out signer.key
//! openssl pkey -in signer.key -pubout -out signer.pub
//! openssl dgst -sha256 -binary -out image.digest image.raw.gz
//! openssl pkeyutl -sign -rawin -inkey signer.key -in image.digest | base64 -w0
//! ```

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::signature::{ED25519, UnparsedPublicKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What precedes an Ed25519 key in a `SubjectPublicKeyInfo`.
const KEY_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0];

/// A raw disk image, optionally compressed with gzip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteImage")]
pub struct Image {
    /// The HTTP or HTTPS URL from which the site downloads it.
    pub url: String,
    /// The SHA-256 of the file at that URL, in hex.
    pub sha256: String,
    /// The Ed25519 signature of that digest, in base64.
    pub signature: String,
    /// The signer's public key.
    pub public_key: String,
}

impl Image {
    /// Checks the URL and the signature. The file itself is not read.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(&self) -> Result<(), String> {
        check_url(&self.url)?;
        verify(&self.public_key, &self.sha256, &self.signature)
    }
}

/// Checks an image's URL.
///
/// # Errors
/// It is not HTTP or HTTPS, or it contains credentials.
pub fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let host = rest.and_then(|rest| rest.split(['/', '?', '#']).next()).unwrap_or_default();
    if host.is_empty() || url.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err("expected an http:// or https:// URL without spaces".to_owned());
    }
    if host.contains('@') {
        return Err("the URL is stored and shown, so it must not contain credentials".to_owned());
    }
    Ok(())
}

fn trimmed(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

fn digest(text: &str) -> Result<Vec<u8>, String> {
    let text = trimmed(text);
    let bytes = hex::decode(text.strip_prefix("sha256:").unwrap_or(text)).ok();
    let wrong = || "expected a SHA-256 digest: 64 hexadecimal digits".to_owned();
    bytes.filter(|bytes| bytes.len() == 32).ok_or_else(wrong)
}

/// Decodes base64 that may be wrapped, or enclosed in PEM lines.
fn base64(text: &str) -> Option<Vec<u8>> {
    let lines = trimmed(text).lines().map(str::trim).filter(|line| !line.starts_with("-----"));
    STANDARD.decode(lines.collect::<String>()).ok()
}

fn key(text: &str) -> Result<Vec<u8>, String> {
    const HINT: &str = "use the output of `openssl pkey -in signer.key -pubout`";
    if text.contains("PRIVATE KEY") {
        return Err(format!("this is a private key; {HINT}"));
    }
    let der = base64(text).unwrap_or_default();
    let key = der.strip_prefix(&KEY_PREFIX).filter(|key| key.len() == 32);
    key.map(<[u8]>::to_vec).ok_or_else(|| format!("this is not an Ed25519 public key; {HINT}"))
}

fn signature(text: &str) -> Result<Vec<u8>, String> {
    let wrong = || "expected an Ed25519 signature: 64 bytes in base64".to_owned();
    base64(text).filter(|bytes| bytes.len() == 64).ok_or_else(wrong)
}

/// A digest as 64 lower-case hexadecimal digits. The text may start with `sha256:`.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_sha256(text: &str) -> Result<String, String> {
    digest(text).map(hex::encode)
}

/// A public key as one line: the base64 body of its PEM file. The text is that line or the whole file.
///
/// # Errors
/// What is wrong with the text, without repeating it.
pub fn parse_public_key(text: &str) -> Result<String, String> {
    Ok(STANDARD.encode([KEY_PREFIX.as_slice(), &key(text)?].concat()))
}

/// A signature as one line of base64.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_signature(text: &str) -> Result<String, String> {
    signature(text).map(|bytes| STANDARD.encode(bytes))
}

/// Verifies that the key signed the digest.
///
/// # Errors
/// An argument is malformed, or the signature does not match.
pub fn verify(public_key: &str, sha256: &str, signed: &str) -> Result<(), String> {
    UnparsedPublicKey::new(&ED25519, key(public_key)?)
        .verify(&digest(sha256)?, &signature(signed)?)
        .map_err(|_| "the signature does not match the digest and the signer's key".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Created with the commands at the top of this file.
    const KEY: &str = "MCowBQYDK2VwAyEARsFhuFw+cM8hPyyE85dO4iNyKebPhaaDN1UyCRQe0vA=";
    const SHA256: &str = "254eddf15d9534e3b20c55469077aa2f24f167aa4b897a36381d3e251e4829c2";
    const SIGNATURE: &str =
        "37QB9ShswfwreEfvbGQvYTqi5viAvXdhyLNIfF44Oqb8EbUFPa2MXaIIT4Z02yJG4I8hLc7dKBYk3K2QonupCg==";

    #[test]
    fn a_signature_by_openssl_verifies_only_its_own_digest() {
        assert_eq!(verify(KEY, SHA256, SIGNATURE), Ok(()));
        assert!(verify(KEY, &"0".repeat(64), SIGNATURE).unwrap_err().contains("does not match"));
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let pem =
            format!("\u{feff}-----BEGIN PUBLIC KEY-----\r\n{KEY}\r\n-----END PUBLIC KEY-----\r\n");
        assert_eq!(parse_public_key(&pem).unwrap(), KEY);
        let wrapped = format!("{}\n{}\n", &SIGNATURE[..76], &SIGNATURE[76..]);
        assert_eq!(parse_signature(&wrapped).unwrap(), SIGNATURE);
        assert_eq!(parse_sha256(&format!("sha256:{}\n", SHA256.to_uppercase())).unwrap(), SHA256);
        assert!(parse_public_key("-----BEGIN PRIVATE KEY-----").unwrap_err().contains("private"));
    }

    #[test]
    fn urls_are_http_without_credentials() {
        assert_eq!(check_url("https://images.example/a@b.raw"), Ok(()));
        for url in ["file:///a", "http://", "http://u:p@images.example/a", "http://a/b c"] {
            assert!(check_url(url).is_err(), "{url}");
        }
    }
}
