//! `node.run` and `node.reboot`: commands that run a program on the node itself, if its configuration allows that.

use std::{os::unix::process::ExitStatusExt, pin::pin, process::Stdio, time::Duration};

use futures::future::{Either, join, select};
use palisade_state::json::from_value;
use rustix::process::Signal;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::Executors;
use crate::{
    config::{Config, how_to_allow},
    driver::{PATH_DEFAULT, Problem, boot_id_or_empty},
    port::{Rt, timeout},
    system::pid::ProcessId,
};

/// The size of each output stream as JSON. Both must fit into a command's result.
const OUTPUT_BYTES_MAX: usize = 7 * 1024;
/// How long output is read after the program has exited, if something that it started keeps the pipes open.
const LINGER: Duration = Duration::from_secs(1);
const REBOOT_LIMIT: Duration = Duration::from_mins(4);
const REBOOT_COMMAND: [&str; 2] = ["systemctl", "reboot"];

pub(crate) fn decode<T: DeserializeOwned>(payload: Value) -> Result<T, Problem> {
    from_value(&payload).map_err(|error| Problem::new("INVALID_PAYLOAD", error.to_string()))
}

/// Refuses what the node's operator has not allowed with `flag`.
pub(crate) fn require(is_allowed: bool, what: &str, flag: &str) -> Result<(), Problem> {
    let refusal = || {
        Problem::new(
            "NOT_ALLOWED",
            format!("this node does not allow {what}; {}", how_to_allow(flag)),
        )
    };
    is_allowed.then_some(()).ok_or_else(refusal)
}

/// Adds both commands. Each checks that it is allowed before it decodes its payload.
pub(crate) fn add(executors: &mut Executors, rt: &Rt, config: &Config) {
    executors.add_fn("node.run", (rt.clone(), config.allow_run), run);
    executors.add_fn("node.reboot", (rt.clone(), config.clone()), reboot);
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ToRun {
    command: Vec<String>,
    timeout_seconds: u64,
}

async fn run((rt, is_allowed): (Rt, bool), payload: Value) -> Result<Value, Problem> {
    require(is_allowed, "commands", "--allow-run")?;
    let ToRun { command, timeout_seconds } = decode(payload)?;
    tracing::info!(?command, "running a fleet command");
    Ok(json!(execute(&rt, &command, Duration::from_secs(timeout_seconds)).await?))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ToReboot {
    /// The boot to end. Without one, the command only checks that a reboot is allowed.
    boot_id: Option<String>,
}

async fn reboot((rt, config): (Rt, Config), payload: Value) -> Result<Value, Problem> {
    require(config.allow_reboot, "reboots", "--allow-reboot")?;
    let (ToReboot { boot_id }, current) = (decode(payload)?, boot_id_or_empty());
    if current.is_empty() {
        let why = "the node's boot id cannot be read, so a reboot could not be confirmed";
        return Err(Problem::new("REBOOT_FAILED", why));
    }
    if boot_id != Some(current) {
        return Ok(Value::Null);
    }
    let command = match config.reboot_command.as_slice() {
        [] => REBOOT_COMMAND.map(str::to_owned).into(),
        own => own.to_vec(),
    };
    tracing::warn!(?command, "rebooting the node");
    let ended = execute(&rt, &command, REBOOT_LIMIT).await?;
    // The shutdown itself may kill the program, so only an exit code is a refusal.
    if ended.exit_code == 0 || ended.was_killed {
        return Ok(Value::Null);
    }
    let (line, output) = (command.join(" "), ended.stderr.trim());
    let why = format!("`{line}` exited with code {}: {output}", ended.exit_code);
    Err(Problem::new("REBOOT_FAILED", why))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Ended {
    /// 128 plus the signal, if one ended the program.
    exit_code: i32,
    #[serde(skip)]
    was_killed: bool,
    timed_out: bool,
    stdout: String,
    stderr: String,
    truncated: bool,
}

/// Runs a program in its own process group, which is killed at the limit.
async fn execute(rt: &Rt, command: &[String], limit: Duration) -> Result<Ended, Problem> {
    let (program, args) =
        command.split_first().ok_or_else(|| Problem::new("INVALID_PAYLOAD", "no program"))?;
    let failed = |code, error| Problem::new(code, format!("cannot run {program}: {error}"));
    let inherited =
        ["PATH", "HOME"].into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let mut builder = tokio::process::Command::new(program);
    builder.args(args).env_clear().env("PATH", PATH_DEFAULT).envs(inherited).current_dir("/");
    builder.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let spawned = builder.process_group(0).kill_on_drop(true).spawn();
    let mut child = spawned.map_err(|error| failed("NOT_STARTED", error))?;
    let (mut stdout, mut stderr) = (Tail::default(), Tail::default());
    let reading = join(stdout.read(child.stdout.take()), stderr.read(child.stderr.take()));
    let waiting = async {
        if let Some(status) = timeout(rt.as_ref(), limit, child.wait()).await {
            return Ok((status?, false));
        }
        if let Some(pid) = child.id() {
            ProcessId::of(pid)?.signal_group(Signal::KILL)?;
        }
        child.start_kill()?;
        std::io::Result::Ok((child.wait().await?, true))
    };
    let both = async {
        match select(pin!(waiting), pin!(reading)).await {
            Either::Left((ended, reading)) => {
                timeout(rt.as_ref(), LINGER, reading).await;
                ended
            }
            Either::Right((_, waiting)) => waiting.await,
        }
    };
    let (status, timed_out) = both.await.map_err(|error| failed("IO_ERROR", error))?;
    let ((stdout, out_is_cut), (stderr, err_is_cut)) = (stdout.into_text(), stderr.into_text());
    Ok(Ended {
        exit_code: status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
        was_killed: status.code().is_none(),
        timed_out,
        stdout,
        stderr,
        truncated: out_is_cut || err_is_cut,
    })
}

/// The end of an output stream.
#[derive(Default)]
struct Tail {
    bytes: Vec<u8>,
    is_cut: bool,
}

impl Tail {
    async fn read(&mut self, stream: Option<impl AsyncRead + Unpin>) {
        let (Some(mut stream), mut buffer) = (stream, vec![0; 64 * 1024]) else { return };
        loop {
            match stream.read(&mut buffer).await {
                Ok(0) => return,
                Ok(count) => self.bytes.extend_from_slice(&buffer[..count]),
                Err(_) => return self.is_cut = true,
            }
            let surplus = self.bytes.len().saturating_sub(OUTPUT_BYTES_MAX);
            self.bytes.drain(..surplus);
            self.is_cut |= surplus > 0;
        }
    }

    /// As much as fits once it is escaped, and whether something is missing.
    fn into_text(self) -> (String, bool) {
        let (text, mut size) = (String::from_utf8_lossy(&self.bytes), 0);
        for (at, letter) in text.char_indices().rev() {
            size += match letter {
                '"' | '\\' | '\n' | '\r' | '\t' => 2,
                '\0'..' ' => 6,
                other => other.len_utf8(),
            };
            if size > OUTPUT_BYTES_MAX {
                return (text[at + letter.len_utf8()..].to_owned(), true);
            }
        }
        (text.into_owned(), self.is_cut)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::TokioRuntime;

    async fn run(script: &str, timeout_seconds: u64) -> Value {
        let payload = json!({"command": ["sh", "-c", script], "timeoutSeconds": timeout_seconds});
        super::run((TokioRuntime::shared(), true), payload).await.unwrap()
    }

    #[tokio::test]
    async fn the_end_of_long_or_binary_output_fits_into_a_result() {
        let ended =
            run("seq 100000; head -c 100000 /dev/zero >&2; printf '\\377' >&2; exit 3", 60).await;
        assert_eq!((&ended["exitCode"], &ended["truncated"]), (&json!(3), &json!(true)));
        assert!(ended["stdout"].as_str().unwrap().ends_with("99999\n100000\n"));
        assert!(ended["stderr"].as_str().unwrap().ends_with("\0\u{fffd}"));
        assert!(ended.to_string().len() <= super::super::DATA_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_timeout_kills_the_process_group_and_keeps_the_output() {
        let ended = run("sleep 60 & echo $!; wait", 1).await;
        assert_eq!(ended["timedOut"], true);
        let pid = ended["stdout"].as_str().unwrap().trim().parse().unwrap();
        let rt = TokioRuntime::shared();
        let gone = async {
            while ProcessId::of(pid).is_ok_and(|process| process.alive()) {
                rt.sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(rt.as_ref(), Duration::from_secs(30), gone).await.unwrap();
    }

    #[tokio::test]
    async fn a_reboot_needs_permission_and_ends_only_the_boot_that_it_names() {
        let stand_in = ["sh", "-c", "echo busy >&2; exit 1"].map(str::to_owned).into();
        let mut config = Config { reboot_command: stand_in, ..Config::default() };
        let reboot = |config: &Config, boot_id: Value| {
            reboot((TokioRuntime::shared(), config.clone()), json!({ "bootId": boot_id }))
        };
        assert_eq!(
            reboot(&config, json!(boot_id_or_empty())).await.unwrap_err().code,
            "NOT_ALLOWED"
        );
        config.allow_reboot = true;
        reboot(&config, Value::Null).await.unwrap();
        reboot(&config, json!("an earlier boot")).await.unwrap();
        let refusal = reboot(&config, json!(boot_id_or_empty())).await.unwrap_err();
        assert!(refusal.message.ends_with("exited with code 1: busy"), "{refusal:?}");
    }
}
