//! The encryption keys of simulated replicas. Every replica has every key, and nothing is encrypted.

use futures::{FutureExt, future::BoxFuture};
use palisade_contract::{
    Result, SecretBytes,
    secrets::{Sealed, SecretKeys},
};
use palisade_state::Rt;

pub(super) struct Keys(pub(super) Rt);

impl SecretKeys for Keys {
    fn has(&self, _: &str) -> bool {
        true
    }

    fn make(&self) -> Result<String> {
        Ok(format!("{:016x}", self.0.random()))
    }

    fn seal(&self, _: &str, _: &[u8], plain: &SecretBytes) -> Result<Sealed> {
        Ok(Sealed { nonce: [0; 12], data: plain.reveal().to_vec() })
    }

    fn open(&self, _: &str, _: &[u8], sealed: &Sealed) -> Result<SecretBytes> {
        Ok(SecretBytes::new(sealed.data.clone()))
    }

    fn digest(&self, _: &str, text: &[u8]) -> Result<String> {
        Ok(String::from_utf8_lossy(text).into_owned())
    }

    fn forget(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn fetch(&self, _: Vec<String>) -> BoxFuture<'static, Result<usize>> {
        std::future::ready(Ok(0)).boxed()
    }
}
