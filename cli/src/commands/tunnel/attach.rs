//! Copies the standard streams of a task, for `palisade run` and `palisade app run`.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::AsFd,
    pin::pin,
};

use futures::{
    StreamExt,
    future::{Either, pending, select},
    stream,
};
use palisade_client::edge;
use palisade_tunnel::{Channel, Control, Data, Message, Receiver, Sender, Tunnel};
use tokio::sync::{mpsc, oneshot};

use super::{
    exec::{read_stdin, resizes},
    terminal::{self, RawMode},
    unexpected,
};
use crate::output::{Exit, Failure, Outcome, Untrusted};

/// How many messages wait for a slow reader.
const QUEUED_MAX: usize = 4;

/// What a task gets as its standard input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Input {
    Empty,
    /// The task has an input, which ends at once.
    Closed,
    Pipe,
    Terminal,
}

/// What becomes of a task's standard output.
#[derive(Default)]
pub(in crate::commands) struct Stdout {
    /// It is dropped.
    pub is_withheld: bool,
    /// Some has arrived.
    pub is_used: bool,
}

/// Returns true once every byte of the output has been written (`RUN-1`), and false if its reader has gone away.
pub(in crate::commands) async fn copy(
    mut tunnel: Tunnel,
    input: Input,
    stdout: &mut Stdout,
) -> Outcome<bool> {
    let _raw = if input == Input::Terminal { RawMode::enter()? } else { None };
    let ((queue, queued), (done, written)) = (mpsc::channel(QUEUED_MAX), oneshot::channel());
    // A thread that the end of the program does not wait for, so that Ctrl-C works while the reader is stalled.
    edge::try_thread(move || drop(done.send(write(queued, input))))
        .map_err(|error| Failure::caused("cannot write the output", &error))?;
    let network = async move {
        let Tunnel { sender, receiver } = &mut tunnel;
        let (down, up) = (pin!(receive(receiver, queue, stdout)), pin!(send(sender, input)));
        select(down, up).await.factor_first().0
    };
    let stopped = || Failure::new(Exit::Error, "cannot write the output");
    let (received, written) = match select(pin!(network), written).await {
        Either::Left((received, written)) => (received, written.await),
        Either::Right((written, _)) => (Err(stopped()), written),
    };
    match written.map_err(|_| stopped())? {
        Ok(()) => received.map(|()| true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::caused("cannot write the output", &error)),
    }
}

async fn receive(
    receiver: &mut Receiver,
    queue: mpsc::Sender<Data>,
    stdout: &mut Stdout,
) -> Outcome {
    loop {
        match receiver.next().await? {
            Some(Message::Data(data)) => {
                let is_stdout = !data.is(Channel::Error) && !data.payload().is_empty();
                stdout.is_used |= is_stdout;
                if !(is_stdout && stdout.is_withheld) && queue.send(data).await.is_err() {
                    // The writer reports why it has ended.
                    return pending().await;
                }
            }
            Some(Message::Control(Control::Eof)) => return Ok(()),
            Some(Message::Control(Control::Unknown)) => {}
            other => return Err(unexpected(other)),
        }
    }
}

/// Sends the input, and keeps the tunnel alive. It returns only if the input cannot be read.
async fn send(sender: &mut Sender, input: Input) -> Outcome {
    if input == Input::Closed {
        // The other direction reports a broken tunnel.
        let _ = sender.send(Control::Eof).await;
    } else if input != Input::Empty {
        let mut read = read_stdin();
        let mut messages = stream::poll_fn(move |cx| read.poll_recv(cx)).boxed();
        if input == Input::Terminal {
            let first = stream::iter([Ok(Control::Resize(terminal::size()).into())]);
            messages = first.chain(stream::select(messages, resizes()?)).boxed();
        }
        while let Ok(Some(message)) = sender.wait(messages.next()).await {
            let message = message.map_err(|why| Failure::caused("cannot read stdin", &why))?;
            if sender.send(message).await.is_err() {
                break;
            }
        }
    }
    // The other direction reports a broken tunnel, after what arrived before.
    let _ = sender.wait(pending::<()>()).await;
    pending().await
}

fn write(mut queued: mpsc::Receiver<Data>, input: Input) -> io::Result<()> {
    // Duplicate the descriptors to bypass the buffers and locks of the standard handles.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    // A program on a terminal needs its control sequences.
    let filter = |file: &File| match input {
        Input::Terminal => Untrusted::default(),
        _ => Untrusted::for_stream(file),
    };
    let mut streams = [stdout, stderr].map(|file| (filter(&file), file));
    while let Some(data) = queued.blocking_recv() {
        let (filter, file) = &mut streams[usize::from(data.is(Channel::Error))];
        file.write_all(&filter.feed(data.payload()))?;
    }
    streams.iter_mut().try_for_each(|(filter, file)| file.write_all(&filter.finish()))
}
