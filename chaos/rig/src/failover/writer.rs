//! A client that stores numbered notes through the public address, one after the other.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Result, ensure};
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Action, Micros, Operation, Outcome},
};
use reqwest::{Client, StatusCode};
use tokio::task::JoinHandle;

use super::{losses::Write, say, site::PUBLIC_ADDRESS};
use crate::http;

/// An outage can seem longer by this much.
const REQUEST_LIMIT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Writer {
    clock: Clock,
    /// A note's number is its place here. A failed write is not repeated.
    operations: Arc<Mutex<Vec<Operation>>>,
    task: JoinHandle<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Writer {
    pub fn start(host: &'static str, ca_pem: &str, clock: Clock) -> Result<Self> {
        let client = Client::builder()
            .tls_backend_preconfigured(http::tls(ca_pem)?)
            .no_proxy()
            .resolve(host, SocketAddr::from((PUBLIC_ADDRESS, 443)))
            .timeout(REQUEST_LIMIT)
            .build()?;
        let operations = Arc::new(Mutex::new(Vec::new()));
        let task = clock::spawn(keep_writing(client, host, clock, Arc::clone(&operations)));
        Ok(Self { clock, operations, task })
    }

    pub fn operations(&self) -> Vec<Operation> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn acknowledged(&self) -> Vec<Write> {
        (0_u64..)
            .zip(self.operations())
            .filter(|(_, operation)| operation.is_ok())
            .map(|(number, operation)| Write {
                number,
                sent: operation.invoked,
                acknowledged: operation.ended,
            })
            .collect()
    }

    /// The longest time without an acknowledged write, from that moment until now.
    pub(crate) fn outage_since(&self, start: Micros) -> Duration {
        let mut moments = vec![start];
        moments.extend(self.acknowledged().iter().map(|write| write.acknowledged.max(start)));
        moments.push(self.clock.micros());
        let longest = moments.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
        Duration::from_micros(longest.unwrap_or_default())
    }
}

async fn keep_writing(
    client: Client,
    host: &str,
    clock: Clock,
    operations: Arc<Mutex<Vec<Operation>>>,
) {
    let mut last_news = String::new();
    for number in 0..u64::MAX {
        let invoked = clock.micros();
        let (outcome, news) = match put(&client, host, number).await {
            Ok(()) => {
                (Outcome::Ok { revision: None, value: None, version: None }, "succeed".to_owned())
            }
            Err(error) => (
                Outcome::Unknown { reason: format!("{error:#}") },
                format!("fail: {}", error.root_cause()),
            ),
        };
        let (action, ended) = (Action::Add { name: number.to_string() }, clock.micros());
        let operation = Operation { client: 0, action, invoked, ended, tries: 1, outcome };
        operations.lock().unwrap_or_else(PoisonError::into_inner).push(operation);

        if news != last_news {
            say(clock, &format!("  from number {number}, writes {news}"));
            last_news = news;
        }
        clock::sleep(PAUSE).await;
    }
}

async fn put(client: &Client, host: &str, number: u64) -> Result<()> {
    let response = client.put(format!("https://{host}/{number}")).body("a note").send().await?;
    let status = response.status();
    response.bytes().await?;
    ensure!(status == StatusCode::CREATED, "status {status}");
    Ok(())
}
