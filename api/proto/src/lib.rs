//! The agent wire: generated messages, the gateway's client and server.
//!
//! The messages are documented in `proto/agent.proto`; numbers are never reused.

mod delta;

/// Version 1 of the agent protocol.
pub mod agent {
    #![allow(missing_docs, clippy::all, clippy::pedantic)]
    include!("../proto/agent.rs.inc");

    /// A refusal has this key in its metadata if the node has connected with a newer certificate than the caller's. The
    /// caller is then a copy, and stops its instances.
    pub const SUPERSEDED: &str = "palisade-superseded";

    impl ReadmitRequest {
        /// What its signature covers. The prefix keeps it apart from anything that the key signs in TLS.
        pub fn signed_bytes(&self) -> Vec<u8> {
            [b"palisade readmit 1\0", self.csr_der.as_slice()].concat()
        }
    }

    /// Without what it holds.
    impl std::fmt::Debug for Secret {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            let Self { asked, value: _, code, message } = self;
            let mut shown = f.debug_struct("Secret");
            shown.field("asked", asked).field("code", code).field("message", message);
            shown.finish_non_exhaustive()
        }
    }

    /// Omits the token.
    impl std::fmt::Debug for IdentityToken {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("IdentityToken").field("error", &self.error).finish_non_exhaustive()
        }
    }

    /// Omits the content, which can include private keys.
    impl std::fmt::Debug for IngressUpdate {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("IngressUpdate").finish_non_exhaustive()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::agent::{Down, Secret, down::Msg};

    #[test]
    fn a_message_with_a_secret_does_not_show_it() {
        let secret = Secret { value: b"canary".to_vec(), ..Secret::default() };
        let shown = format!("{:?}", Down { msg: Some(Msg::Secret(secret)) });
        assert!(!shown.contains("canary") && !shown.contains("99, 97"), "SEC-1: {shown}");
    }
}
