//! Connects a command in an instance to a tunnel.

use std::pin::pin;

use futures::{StreamExt, future::select};
use palisade_node_config::access::{Environment, Transfer};
use palisade_tunnel::{Command, Control, Failure, Message, Tunnel};
use tokio::io::AsyncWriteExt;

use crate::driver::{
    SharedDriver,
    access::{Execution, FileAction, Overrides},
};

/// The arguments together, as Linux limits a single one.
const COMMAND_BYTES_MAX: usize = 128 * 1024;
/// Ctrl-D, which ends a terminal's input.
const END_OF_INPUT: u8 = 4;

/// Runs the command until it ends or the client leaves. Returns the tunnel's last message. A command that is to
/// outlive its tunnel is left in `detached`.
pub(super) async fn run(
    driver: &SharedDriver,
    (id, granted): (&str, Option<Transfer<'_>>),
    command: Command,
    tunnel: &mut Tunnel,
    detached: &mut Option<Execution>,
) -> Result<Option<Control>, Failure> {
    let invalid = |why: String| Failure::new("INVALID_INPUT", why);
    check(&command).map_err(invalid)?;
    let has_terminal = command.terminal.is_some();
    let program = command.command.first();
    tracing::info!(instance = id, program, ?granted, "running a user's command");

    let mut detaches = false;
    let starting = match granted {
        None => driver.spawn(id, command),
        Some(Transfer::Exec { user, .. }) => {
            let Some(message) = tunnel.next().await? else { return Ok(None) };
            let environment = environment(&message).map_err(invalid)?;
            detaches = environment.detach;
            driver.spawn_with(id, command, Overrides { user: user.to_owned(), environment })
        }
        Some(Transfer::Files(_)) => {
            let (action, path) = file_action(&command).map_err(invalid)?;
            driver.files(id, action, path)
        }
    };
    let execution = tunnel.sender.wait(starting).await??;

    if detaches {
        *detached = Some(execution);
        return Ok(Some(Control::Exit { code: 0 }));
    }
    relay(id, execution, has_terminal, tunnel).await
}

/// Lets a command run to its end without a client.
pub(super) async fn finish_alone(mut execution: Execution) {
    // This fails only if the command has closed its input already.
    let _ = execution.input.shutdown().await;
    drop(execution.input);
    while let Some(Ok(_)) = execution.output.next().await {}

    match execution.exit.await {
        Ok(code) => tracing::info!(code, "a detached command has exited"),
        Err(problem) => {
            tracing::info!(%problem, "a detached command has ended without an exit code")
        }
    }
}

fn environment(message: &Message) -> Result<Environment, String> {
    let text = match message {
        Message::Data(data) if data.payload().len() <= COMMAND_BYTES_MAX => data.payload(),
        Message::Data(_) => {
            return Err(format!("the variables have more than {COMMAND_BYTES_MAX} bytes"));
        }
        Message::Control(_) => return Err("send the environment after `start`".to_owned()),
    };
    // The parser's error could quote a value.
    let found: Environment = serde_json::from_slice(text)
        .map_err(|_| "the environment must be JSON with `env` and `workingDir`")?;
    if found.env.keys().any(|name| name.is_empty() || name.contains(['=', '\0'])) {
        Err("a variable's name is empty, or contains `=` or a zero byte".to_owned())
    } else if found.env.values().chain([&found.working_dir]).any(|text| text.contains('\0')) {
        Err("a variable or the working directory contains a zero byte".to_owned())
    } else {
        Ok(found)
    }
}

fn file_action(start: &Command) -> Result<(FileAction, &str), String> {
    match start.command.as_slice() {
        [action, path] if action == "stat" => Ok((FileAction::Stat, path)),
        [action, path] if action == "read" => Ok((FileAction::Read, path)),
        [action, path] if action == "write" => Ok((FileAction::Write, path)),
        _ => Err("the command must be `stat`, `read` or `write`, and a path".to_owned()),
    }
}

async fn relay(
    id: &str,
    Execution { input, mut output, resize, exit }: Execution,
    has_terminal: bool,
    Tunnel { sender, receiver }: &mut Tunnel,
) -> Result<Option<Control>, Failure> {
    let inbound = async {
        // A command may stop reading, so a failed write only ends the input.
        let mut input = Some(input);
        while let Some(message) = receiver.next().await? {
            let is_open = match (message, &mut input) {
                (Message::Data(data), Some(input)) => {
                    input.write_all(data.payload()).await.is_ok() && input.flush().await.is_ok()
                }
                (Message::Control(Control::Eof), Some(input)) if has_terminal => {
                    // The first may only complete an unfinished line.
                    input.write_all(&[END_OF_INPUT; 2]).await.is_ok() && input.flush().await.is_ok()
                }
                (Message::Control(Control::Eof), Some(input)) => {
                    let _ = input.shutdown().await;
                    false
                }
                (Message::Control(Control::Resize(size)), _) if has_terminal => {
                    if let Err(problem) = resize(size).await {
                        tracing::debug!(instance = id, %problem, "cannot resize a terminal");
                    }
                    true
                }
                _ => true,
            };
            input.take_if(|_| !is_open);
        }
        Ok(None)
    };
    let outbound = async {
        while let Some(data) = sender.wait(output.next()).await? {
            let lost = |error| Failure::new("IO_ERROR", format!("cannot read the output: {error}"));
            sender.send(data.map_err(lost)?).await?;
        }
        Ok(Some(Control::Exit { code: sender.wait(exit).await?? }))
    };
    select(pin!(inbound), pin!(outbound)).await.factor_first().0
}

fn check(start: &Command) -> Result<(), String> {
    let words = || start.command.iter().chain(&start.term);
    let bytes: usize = words().map(|word| word.len() + 1).sum();
    if start.command.first().is_none_or(String::is_empty) {
        Err("the command is empty".to_owned())
    } else if words().any(|word| word.contains('\0')) {
        Err("the command contains a zero byte".to_owned())
    } else if bytes > COMMAND_BYTES_MAX {
        Err(format!("the command has {bytes} bytes; the limit is {COMMAND_BYTES_MAX}"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_cannot_run_is_refused_with_the_reason() {
        let checked = |words: &[&str]| {
            check(&Command {
                command: words.iter().map(|&it| it.into()).collect(),
                ..Command::default()
            })
        };
        assert_eq!(checked(&["sh", ""]), Ok(()));
        assert!(checked(&[]).unwrap_err().contains("empty"));
        assert!(checked(&["a\0"]).unwrap_err().contains("zero byte"));
        assert!(checked(&["sh", &"x".repeat(COMMAND_BYTES_MAX)]).unwrap_err().contains("limit"));
    }
}
