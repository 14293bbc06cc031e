//! Encryption of a backup's chunks (format 2): ChaCha20-Poly1305 under a key of that one file.
//!
//! The file's key is derived from the backup key and the SHA-256 of the header, which holds a random salt. A chunk's
//! nonce is its number. An empty chunk ends the file. So no header, chunk, order or length can change unnoticed.

use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    hkdf,
};

use super::{BackupError, BackupKey};

/// How much longer an encrypted chunk is than its content.
pub(super) const TAG_BYTES: usize = 16;

/// What one backup is encrypted with.
#[derive(Debug)]
pub struct Encryption {
    pub(super) key: BackupKey,
    pub(super) salt: [u8; 32],
}

impl Encryption {
    /// Encrypts under the cluster's backup key. The salt must be fresh random bytes.
    #[must_use]
    pub fn new(key: BackupKey, salt: [u8; 32]) -> Self {
        Self { key, salt }
    }
}

/// Encrypts or decrypts the chunks of one file, in order.
#[derive(Clone)]
pub(super) struct Cipher {
    key: LessSafeKey,
    next: u64,
}

impl Cipher {
    pub fn new(key: &BackupKey, header_sha256: &[u8; 32]) -> Result<Self, BackupError> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, header_sha256).extract(key.bytes());
        let derived = secret.expand(&[b"palisade backup 2"], &CHACHA20_POLY1305);
        let key = UnboundKey::from(derived.map_err(|_| BackupError::Seal)?);
        Ok(Self { key: LessSafeKey::new(key), next: 0 })
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&self.next.to_le_bytes());
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    pub fn encrypt(&mut self, content: &[u8]) -> Result<Vec<u8>, BackupError> {
        let mut data = Vec::with_capacity(content.len() + TAG_BYTES);
        data.extend_from_slice(content);
        let nonce = self.nonce();
        let sealed = self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut data);
        sealed.map_err(|_| BackupError::Seal)?;
        Ok(data)
    }

    /// `None` if this is not the next chunk of this file, as it was written.
    pub(crate) fn decrypt(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let (mut data, nonce) = (chunk.to_vec(), self.nonce());
        let length = self.key.open_in_place(nonce, Aad::empty(), &mut data).ok()?.len();
        data.truncate(length);
        Some(data)
    }
}
