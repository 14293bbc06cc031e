use futures::{FutureExt, future::join};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::*;

async fn pair() -> (Tunnel, Tunnel) {
    let (one, other) = tokio::io::duplex(4096);
    (Tunnel::new(one, Role::Client).await, Tunnel::new(other, Role::Server).await)
}

async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

#[test]
fn control_messages_are_the_documented_json() {
    let size = Size { columns: 80, rows: 24 };
    let start = Command { command: vec!["sh".into()], terminal: Some(size), term: None };
    let terminal = json!({"columns": 80, "rows": 24});
    for (control, text) in [
        (Control::Ready, json!({"type": "ready"})),
        (Control::Start(start), json!({"type": "start", "command": ["sh"], "terminal": terminal})),
        (Control::Start(Command::default()), json!({"type": "start"})),
        (Control::Resize(size), json!({"type": "resize", "columns": 80, "rows": 24})),
        (Control::Eof, json!({"type": "eof"})),
        (Control::Exit { code: 3 }, json!({"type": "exit", "code": 3})),
        (
            Control::Error(Failure::new("X", "y")),
            json!({"type": "error", "code": "X", "detail": "y"}),
        ),
        (Control::Unknown, json!({"type": "later", "field": 1})),
    ] {
        assert_eq!(serde_json::from_value::<Control>(text).unwrap(), control);
    }
}

#[tokio::test]
async fn a_sender_waits_until_its_peer_reads() {
    let (mut one, mut other) = pair().await;
    let data = Data::new(Channel::Input, &[7; 100_000]);
    let mut sending = std::pin::pin!(one.sender.send(data.clone()));
    assert!(sending.as_mut().now_or_never().is_none());
    let (sent, received) = join(sending, other.next()).await;
    sent.unwrap();
    assert_eq!(received.unwrap(), Some(data.into()));
}

#[tokio::test]
async fn a_message_over_the_limit_is_refused() {
    let (mut one, mut other) = pair().await;
    let sending = one.sender.send(Data::new(Channel::Input, &vec![0; 2 << 20]));
    let (_, received) = join(sending, async move { other.next().await }).await;
    assert!(matches!(received, Err(Error::Invalid(_))), "{received:?}");
}

#[tokio::test]
async fn a_response_still_arrives_after_a_half_close() {
    let (mut near, mut far) = pair().await;
    let ((mut client, entry), (exit, mut server)) = (tcp_pair().await, tcp_pair().await);
    let request: Vec<u8> = (0..=255).cycle().take(300_000).collect();
    let talk = async {
        client.write_all(&request).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = vec![];
        client.read_to_end(&mut response).await.unwrap();
        assert!(response == request);
    };
    let echo_after_eof = async move {
        let mut all = vec![];
        server.read_to_end(&mut all).await.unwrap();
        server.write_all(&all).await.unwrap();
    };
    let both =
        join(carry(entry, Channel::Input, &mut near), carry(exit, Channel::Output, &mut far));
    let ((near, far), _) = join(both, join(talk, echo_after_eof)).await;
    near.and(far).unwrap();
}

#[tokio::test]
async fn a_broken_tunnel_resets_the_connection() {
    let ((mut near, far), (mut client, entry)) = (pair().await, tcp_pair().await);
    drop(far);
    assert!(matches!(carry(entry, Channel::Input, &mut near).await, Err(Error::Lost(_))));
    let error = client.read(&mut [0]).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}
