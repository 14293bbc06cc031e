//! Network namespaces, and sockets in them. A container's namespace is one too, so the containers only have to sleep.
#![expect(clippy::disallowed_methods, reason = "real sockets, which are never simulated")]

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};
use palisade_test_support::Network;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    time::timeout,
};

use crate::support::{spawn, until};

/// How long one attempt waits. A check that something works repeats its attempts.
const PATIENCE: Duration = Duration::from_millis(300);

/// Runs a script in this thread's namespace, and returns its output.
#[track_caller]
pub fn run(script: &str) -> String {
    Network::current().run(script)
}

#[derive(PartialEq)]
pub struct Host(Network);

impl Host {
    pub fn of(pid: u32) -> Self {
        Self(Network::of_process(pid))
    }

    pub fn this() -> Self {
        Self(Network::current())
    }

    /// A new namespace, whose `eth0` is the other end of this one's `device`.
    pub fn behind(device: &str) -> Self {
        let network = Network::new().unwrap();
        Network::current().link(device, &network);
        Self(network)
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.0.run(script)
    }

    pub fn udp(&self, address: &str) -> UdpSocket {
        let socket = self.0.within(|| std::net::UdpSocket::bind(address).unwrap());
        socket.set_nonblocking(true).unwrap();
        UdpSocket::from_std(socket).unwrap()
    }

    /// Answers each message to this TCP and UDP port with `NAME from ADDRESS`.
    pub fn serve(&self, name: &'static str, port: u16) {
        let listener = self.0.within(|| std::net::TcpListener::bind(("0.0.0.0", port)).unwrap());
        listener.set_nonblocking(true).unwrap();
        let (listener, udp) =
            (TcpListener::from_std(listener).unwrap(), self.udp(&format!("0.0.0.0:{port}")));
        let answer = move |peer: SocketAddr| format!("{name} from {}", peer.ip());
        spawn(async move {
            while let Ok((mut stream, peer)) = listener.accept().await {
                spawn(async move {
                    while stream.read_u8().await.is_ok()
                        && stream.write_all(answer(peer).as_bytes()).await.is_ok()
                    {
                    }
                });
            }
        });
        spawn(async move {
            while let Ok((_, peer)) = udp.recv_from(&mut [0; 64]).await {
                let _ = udp.send_to(answer(peer).as_bytes(), peer).await;
            }
        });
    }

    /// `to` is `ADDRESS:PORT`, or `SOURCE>ADDRESS:PORT`.
    pub async fn connect(&self, to: &str) -> Option<TcpStream> {
        let (from, to) = to.split_once('>').unwrap_or(("0.0.0.0", to));
        let socket = self.0.within(TcpSocket::new_v4).unwrap();
        socket.bind(SocketAddr::new(from.parse::<IpAddr>().unwrap(), 0)).unwrap();
        timeout(PATIENCE, socket.connect(to.parse().unwrap())).await.ok()?.ok()
    }

    /// Whether a user other than root gets a connection.
    pub async fn lets_a_user_connect(&self, to: &str) -> bool {
        let socket = self.0.within(|| {
            rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65534)).unwrap();
            TcpSocket::new_v4().unwrap()
        });
        matches!(timeout(PATIENCE, socket.connect(to.parse().unwrap())).await, Ok(Ok(_)))
    }

    pub async fn call(&self, to: &str) -> Option<String> {
        exchange(&mut self.connect(to).await?).await
    }

    pub async fn reaches(&self, to: &str, answer: &str) {
        let gets_it = async || self.call(to).await.filter(|text| text.starts_with(answer));
        until(&format!("`{answer}` at {to}"), gets_it).await;
    }

    /// The addresses of a name, or the response's code.
    pub async fn look_up(&self, server: &str, name: &str) -> Option<String> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        let response =
            ask(&self.udp("0.0.0.0:0"), &format!("{server}:53"), &query.to_vec().unwrap()).await?;
        let response = Message::from_vec(&response).unwrap();
        let mut all: Vec<_> =
            response.answers.iter().map(|record| record.data.to_string()).collect();
        all.sort();
        Some(if all.is_empty() {
            format!("{:?}", response.metadata.response_code)
        } else {
            all.join(" ")
        })
    }
}

pub async fn exchange(stream: &mut TcpStream) -> Option<String> {
    stream.write_u8(0).await.ok()?;
    let mut answer = Vec::with_capacity(64);
    timeout(PATIENCE, stream.read_buf(&mut answer))
        .await
        .ok()?
        .ok()
        .filter(|length| *length > 0)?;
    String::from_utf8(answer).ok()
}

pub async fn ask(socket: &UdpSocket, to: &str, message: &[u8]) -> Option<Vec<u8>> {
    socket.send_to(message, to).await.ok()?;
    let mut answer = Vec::with_capacity(512);
    timeout(PATIENCE, socket.recv_buf(&mut answer)).await.ok()?.ok()?;
    Some(answer)
}

/// None of these gets a connection.
pub async fn are_closed(cases: &[(&str, &Host, &str)]) {
    let attempts = cases
        .iter()
        .map(async |(why, from, to)| from.connect(to).await.map(|_| format!("{why}: {to}")));
    let open: Vec<_> = futures::future::join_all(attempts).await.into_iter().flatten().collect();
    assert!(open.is_empty(), "these are open: {open:?}");
}
