//! The files of the CA in a replica's `pki` directory, which a backup contains.

use std::{fs, io, path::Path};

/// The files of the new CA during a rotation.
pub const NEXT: [&str; 2] = ["next.pem", "next.key"];

/// Reads the new CA's certificate and key from `pki`. `None` if either is missing.
///
/// # Errors
/// A file cannot be read.
pub fn next_in(pki: &Path) -> io::Result<Option<[String; 2]>> {
    let mut texts = [String::new(), String::new()];
    for (name, text) in NEXT.iter().zip(&mut texts) {
        match fs::read_to_string(pki.join(name)) {
            Ok(read) => *text = read,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(Some(texts))
}

/// A CA's certificate without what is written above it.
#[must_use]
pub fn plain(cert: &str) -> &str {
    cert.find("-----BEGIN").and_then(|at| cert.get(at..)).unwrap_or(cert)
}
