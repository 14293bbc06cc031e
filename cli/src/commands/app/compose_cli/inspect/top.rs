//! `compose top`. It reads `/proc` with a shell in each container, because most images have no `ps`.

use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use palisade_client::{BASE, Call, segment};
use palisade_tunnel::{Channel, Command, Control, Message, Tunnel};

use super::{Deployed, Invocation};
use crate::{
    commands::{
        app::overview::{Container, State},
        tunnel,
    },
    output::{self, Exit, Failure, Outcome, Table},
};

const SCRIPT: &str = include_str!("top.sh");
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// The unit of the times in `/proc`.
const TICKS_PER_SECOND: i64 = 100;
/// The major device number of `/dev/pts`.
const PTS_MAJOR: i64 = 136;
const HEADER: [&str; 10] =
    ["SERVICE", "#", "UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"];

#[derive(Debug, clap::Args)]
pub struct Top {
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

impl Top {
    /// A container whose processes cannot be listed hides no other.
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let deployed = Deployed::read(compose, &self.services).await?;
        let mut containers = deployed.selection.among(&deployed.overview);
        containers.retain(|container| container.state == State::Running);
        if containers.is_empty() {
            return Ok(());
        }

        let (mut table, mut notes) = (Table::new(&HEADER), Vec::new());
        for container in containers {
            if container.is_step() || container.image.is_empty() {
                output::say(format!(
                    "note: {} is left out: it is a step, or no container",
                    container.name
                ));
                continue;
            }
            let service = deployed.selection.service_of(container);
            match list(&deployed, container).await {
                Ok(text) => {
                    for cells in processes(&text, Timestamp::now()) {
                        table.row(
                            [vec![service.to_owned(), container.number.to_string()], cells]
                                .concat(),
                        );
                    }
                }
                Err(failure) => notes.push(format!("{}: {}", container.name, failure.detail)),
            }
        }

        output::data(table.render().as_bytes())?;
        if notes.is_empty() {
            return Ok(());
        }
        let failure = Failure::new(Exit::Error, "cannot list the processes of every container")
            .hint("`top` needs `sh` in the image, and the permission for `exec`");
        Err(Failure { notes, ..failure })
    }
}

/// The output of [`SCRIPT`].
async fn list(deployed: &Deployed, container: &Container) -> Outcome<String> {
    let call = Call::get(format!("{BASE}/instances/{}/exec", segment(&container.instance_id)));
    let call = deployed.overview.whose.say(call.query_some("task", container.task()));
    let Tunnel { sender, receiver } = &mut tunnel::open(&deployed.client, call).await?;
    let command = ["sh", "-c", SCRIPT].map(str::to_owned).to_vec();
    sender.send(Control::Start(Command { command, ..Command::default() })).await?;

    let mut text = Vec::new();
    while text.len() < OUTPUT_BYTES_MAX {
        match receiver.next().await? {
            // Its standard error names the processes that ended while it ran.
            Some(Message::Data(data)) if !data.is(Channel::Error) => {
                text.extend_from_slice(data.payload())
            }
            Some(Message::Control(Control::Exit { code: 0 })) => {
                return Ok(String::from_utf8_lossy(&text).into_owned());
            }
            Some(Message::Control(Control::Exit { code })) => {
                return Err(Failure::new(Exit::Error, format!("`sh` exited with code {code}")));
            }
            Some(Message::Control(Control::Error(failure))) => return Err(failure.into()),
            Some(_) => {}
            None => return Err(Failure::new(Exit::Unavailable, "the tunnel ended unexpectedly")),
        }
    }
    Err(Failure::new(Exit::Error, "the list is too long"))
}

/// For each process, the cells from `UID` on.
fn processes(text: &str, now: Timestamp) -> Vec<Vec<String>> {
    let mut lines = text.lines();
    let uptime: i64 = lines.next().and_then(|line| line.parse().ok()).unwrap_or(0);
    lines.filter_map(|line| process(line, uptime, now)).collect()
}

fn process(line: &str, uptime: i64, now: Timestamp) -> Option<Vec<String>> {
    let (user, rest) = line.split_once('\t')?;
    let (stat, command) = rest.rsplit_once('\t')?;
    let (pid, rest) = stat.split_once(" (")?;
    let (program, rest) = rest.rsplit_once(") ")?;
    // By their numbers in proc(5). The first two come before `rest`.
    let field = |number: usize| rest.split(' ').nth(number - 3)?.parse::<i64>().ok();
    let (parent, terminal) = (field(4)?, field(7)?);
    let cpu_seconds = field(14)?.saturating_add(field(15)?) / TICKS_PER_SECOND;
    let age_seconds = uptime.saturating_sub(field(22)? / TICKS_PER_SECOND).max(1);

    let started = now.checked_sub(SignedDuration::from_secs(age_seconds)).ok()?;
    let layout = if age_seconds < 86_400 { "%H:%M" } else { "%b%d" };
    let user = if user == "0" { "root" } else { user };
    Some(vec![
        user.to_owned(),
        pid.to_owned(),
        parent.to_string(),
        (cpu_seconds * 100 / age_seconds).to_string(),
        started.to_zoned(TimeZone::system()).strftime(layout).to_string(),
        if terminal / 256 == PTS_MAJOR {
            format!("pts/{}", terminal % 256)
        } else {
            "?".to_owned()
        },
        format!("{:02}:{:02}:{:02}", cpu_seconds / 3600, cpu_seconds / 60 % 60, cpu_seconds % 60),
        if command.is_empty() { format!("[{program}]") } else { command.trim_end().to_owned() },
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_can_have_brackets_in_its_name() {
        let text = "300\n0\t7 (a) b) S 1 1 1 34817 -1 0 0 0 0 0 6000 4000 0 0 20 0 1 0 10000 0\tsleep 9 \n";
        let mut cells = processes(text, Timestamp::UNIX_EPOCH).remove(0);
        // The start time depends on the time zone.
        cells.remove(4);
        assert_eq!(cells, ["root", "7", "1", "50", "pts/1", "00:01:40", "sleep 9"]);
    }
}
