//! Both ends of the throughput measure. The client's first byte chooses the direction.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use palisade_chaos_common::clock::{self, Clock};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Upload = 0,
    Download = 1,
}

/// The instance: serves on `PORT` until it is stopped.
pub(crate) async fn serve() -> Result<u8> {
    let port: u16 = std::env::var("PORT").context("PORT is not set")?.parse()?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    loop {
        // A download ends with an error, when the client has had enough.
        clock::spawn(respond(listener.accept().await?.0));
    }
}

async fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let direction = stream.read_u8().await?;
    stream.write_u8(direction).await?;
    if direction == Direction::Download as u8 {
        loop {
            stream.write_all(&buffer).await?;
        }
    }
    let mut total = 0;
    loop {
        match stream.read(&mut buffer).await? {
            0 => return stream.write_u64(total).await,
            count => total += count as u64,
        }
    }
}

/// MB/s through one connection, counted where the bytes arrive.
pub(super) async fn throughput(
    to: SocketAddr,
    direction: Direction,
    time: Duration,
) -> Result<f64> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_u8(direction as u8).await?;
    stream.read_u8().await.context("the peer does not respond")?;
    let (mut buffer, mut total) = (vec![0; BUFFER_BYTES], 0);
    let clock = Clock::start();
    while clock.elapsed() < time {
        match direction {
            Direction::Upload => stream.write_all(&buffer).await?,
            Direction::Download => total += stream.read_exact(&mut buffer).await? as u64,
        }
    }
    if let Direction::Upload = direction {
        stream.shutdown().await?;
        total = stream.read_u64().await?;
    }
    Ok(total as f64 / 1e6 / clock.elapsed().as_secs_f64())
}
