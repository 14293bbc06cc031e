//! The opening handshake of a WebSocket, with the client's usual retries and errors.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use reqwest::{RequestBuilder, Upgraded, header};

use crate::{Call, Client, ClientError, edge};

impl Client {
    /// Opens a WebSocket with this subprotocol, and returns the connection after the handshake.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn websocket(
        &self,
        call: Call,
        protocol: &'static str,
    ) -> Result<Upgraded, ClientError> {
        let response = self.stream(Call { websocket: Some(protocol), ..call }).await?;
        response.upgrade().await.map_err(ClientError::Broken)
    }
}

pub(super) fn ask_for(request: RequestBuilder, protocol: &str) -> RequestBuilder {
    request
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, STANDARD.encode(edge::random_bytes::<16>()))
        .header(header::SEC_WEBSOCKET_PROTOCOL, protocol)
}
