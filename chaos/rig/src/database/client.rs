//! A client that inserts numbered rows through `psql`, and records which of them were acknowledged.

use std::{
    net::SocketAddr,
    process::Stdio,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Action, Operation, Outcome},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::server::Server;
use crate::watch::Stop;

/// An application creates its table if it is missing, so it does not notice an empty database.
const CREATE: &str = "CREATE TABLE IF NOT EXISTS inserts (name text);";
const INSERTS_PER_SESSION: usize = 100;
const INSERT_PAUSE: Duration = Duration::from_millis(25);
const CONNECT_PAUSE: Duration = Duration::from_millis(250);
const STATEMENT_LIMIT: Duration = Duration::from_secs(10);
const READ_LIMIT: Duration = Duration::from_secs(20);

fn psql(server: &Server, address: SocketAddr) -> Command {
    let mut command = Command::new(&server.psql);
    command
        .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--no-align", "--tuples-only"])
        .arg(format!("postgresql://postgres@{address}/postgres?connect_timeout=5&sslmode=disable&gssencmode=disable"))
        .env_clear()
        .kill_on_drop(true);
    command
}

/// One connection. Any error ends it.
pub(super) struct Session {
    _psql: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Session {
    /// An idle connection. While it is open, a server that is asked to stop runs until it is killed.
    pub(super) async fn idle(server: &Server) -> Result<Self> {
        let mut session = Self::open(server, server.address().await?)?;
        session.execute(CREATE, "CREATE TABLE").await?;
        Ok(session)
    }

    fn open(server: &Server, address: SocketAddr) -> Result<Self> {
        let mut command = psql(server, address);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child =
            command.spawn().with_context(|| format!("cannot run {}", server.psql.display()))?;
        let (input, output) =
            child.stdin.take().zip(child.stdout.take()).context("psql has no pipes")?;
        Ok(Self { _psql: child, input, output: BufReader::new(output).lines() })
    }

    /// Sends a statement, and waits for the tag with which the server acknowledges it.
    async fn execute(&mut self, statement: &str, tag: &str) -> Result<()> {
        self.input.write_all(format!("{statement}\n").as_bytes()).await?;
        let line = clock::within(STATEMENT_LIMIT, self.output.next_line()).await;
        let line = line.context("there was no response in time")??.context("the session ended")?;
        ensure!(line == tag, "the response was {line:?}");
        Ok(())
    }
}

/// Inserts rows until it is stopped. An insert is never repeated, so each row can exist at most once.
pub(super) async fn insert(
    client: u32,
    server: Arc<Server>,
    clock: Clock,
    stop: Stop,
) -> Result<Vec<Operation>> {
    let mut operations = Vec::new();
    let mut address = None;
    while !stop.load(Ordering::Relaxed) {
        // The last address stays in use while it works, so that inserts continue without the control plane.
        if address.is_none() {
            clock::sleep(CONNECT_PAUSE).await;
            address = server.address().await.ok();
        }
        let Some(known) = address else { continue };
        let mut session = Session::open(&server, known)?;
        if session.execute(CREATE, "CREATE TABLE").await.is_err() {
            address = None;
            continue;
        }
        for _ in 0..INSERTS_PER_SESSION {
            let name = format!("{}/{}", server.name(), operations.len());
            let invoked = clock.micros();
            let done = session
                .execute(&format!("INSERT INTO inserts VALUES ('{name}');"), "INSERT 0 1")
                .await;
            let outcome = match &done {
                Ok(()) => Outcome::Ok { revision: None, value: None, version: None },
                Err(error) => Outcome::Unknown { reason: format!("{error:#}") },
            };
            let (action, ended) = (Action::Add { name }, clock.micros());
            operations.push(Operation { client, action, invoked, ended, tries: 1, outcome });
            if done.is_err() || stop.load(Ordering::Relaxed) {
                break;
            }
            server.acknowledged.fetch_add(1, Ordering::Relaxed);
            clock::sleep(INSERT_PAUSE).await;
        }
    }
    Ok(operations)
}

/// The names in all rows of a server.
pub(super) async fn rows(server: &Server) -> Result<Vec<String>> {
    let mut command = psql(server, server.address().await?);
    command.arg("--command=SELECT name FROM inserts").stdin(Stdio::null());
    let output = clock::within(READ_LIMIT, command.output()).await;
    let output =
        output.with_context(|| format!("{} did not return its rows in time", server.name()))??;
    if !output.status.success() {
        bail!(
            "cannot read the rows of {}: {}",
            server.name(),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
}
