//! Gives blocking code a tunnel to read and write.

use std::{
    io::{self, Read, Write},
    pin::pin,
    time::Duration,
};

use futures::future::{Either, select};
use palisade_tunnel::{Channel, Control, Data, Error, Failure, Message, Tunnel};
use tokio::sync::mpsc;

use crate::wire::BUFFER_BYTES;

/// Messages that wait in each direction.
const QUEUED_MAX: usize = 4;
/// How long a side that cannot send waits to learn why.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// A connection to the other side.
pub struct Link {
    pub(crate) input: Box<dyn Read + Send>,
    pub(crate) output: Box<dyn Write + Send>,
}

struct Input {
    queue: mpsc::Receiver<Data>,
    /// The last message, and how much of it has been read.
    rest: Option<(Data, usize)>,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some((data, at)) = self.rest.as_mut().filter(|one| one.1 < one.0.payload().len())
            {
                return (&data.payload()[*at..]).read(buffer).inspect(|length| *at += length);
            }
            self.rest = Some((self.queue.blocking_recv().ok_or(io::ErrorKind::BrokenPipe)?, 0));
        }
    }
}

struct Output(mpsc::Sender<Data>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(BUFFER_BYTES)];
        let sent = self.0.blocking_send(Data::new(Channel::Output, bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn failure(error: &io::Error) -> Failure {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "DISK_FULL",
        io::ErrorKind::NotFound => "NOT_FOUND",
        io::ErrorKind::BrokenPipe => "UNAVAILABLE",
        _ => "IO_ERROR",
    };
    Failure::new(code, error.to_string())
}

/// Moves messages until the work has closed its output. Returns why the tunnel ended before that, if it did.
async fn carry(
    Tunnel { sender, receiver }: &mut Tunnel,
    to_work: mpsc::Sender<Data>,
    mut from_work: mpsc::Receiver<Data>,
) -> Option<Failure> {
    let inbound = async {
        loop {
            match receiver.next().await {
                // It fails only if the work has ended, and then that result counts.
                Ok(Some(Message::Data(data))) => _ = to_work.send(data).await,
                Ok(Some(Message::Control(Control::Error(failure)))) => return failure,
                Ok(Some(Message::Control(_))) => {}
                Ok(None) => return Error::Lost("the other side closed it".to_owned()).into(),
                Err(error) => return error.into(),
            }
        }
    };
    let outbound = async {
        while let Some(data) = sender.wait(from_work.recv()).await? {
            sender.send(data).await?;
        }
        Ok::<(), Error>(())
    };
    match select(pin!(inbound), pin!(outbound)).await {
        Either::Left((failure, _)) => Some(failure),
        Either::Right((Ok(()), _)) => None,
        Either::Right((Err(error), inbound)) => {
            Some(tokio::time::timeout(LAST_WORDS, inbound).await.unwrap_or_else(|_| error.into()))
        }
    }
}

/// Runs `work` on a thread, with a link through the tunnel. The caller closes the tunnel, with the failure if there is one.
///
/// # Errors
/// That of `work`, or of the other side.
pub async fn over<T: Send + 'static>(
    tunnel: &mut Tunnel,
    work: impl FnOnce(Link) -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let ((to_work, queue), (output, from_work)) =
        (mpsc::channel(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
    let input = Box::new(Input { queue, rest: None });
    let task =
        tokio::task::spawn_blocking(move || work(Link { input, output: Box::new(Output(output)) }));
    let (result, broken) = match select(Box::pin(carry(tunnel, to_work, from_work)), task).await {
        Either::Left((broken, task)) => (task.await, broken),
        Either::Right((result @ Ok(Ok(_)), rest)) => (result, rest.await),
        Either::Right((result, _)) => (result, None),
    };
    result.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
        broken.filter(|_| error.kind() == io::ErrorKind::BrokenPipe).unwrap_or(failure(&error))
    })
}
