//! Facts in the messages of instances and routers.
//!
//! An agent adds each [`Remark`] to the message of an instance, and reports the same as [`Facts`]. A stored status may have
//! only the message, which [`Remarks::parse`] reads. So the words must not change.

use std::fmt;

use crate::{
    facts::Facts,
    instance::{IMAGE_VOLUME, IMAGE_VOLUME_TEXT, RESIZE_FAILED_TEXT, RESIZING_TEXT},
};

const OOM_KILLS: &str = "the kernel killed ";
const FAILED_CHECK: &str = "restarted after failing its health check: ";
const OF_SIDECAR: &str = " is on this node";
const INIT_TASK: &str = "init task ";

/// A part of an instance's message that others act on. Paths are separated by a comma and a space.
#[derive(Clone, Copy, Debug)]
pub enum Remark<'a> {
    /// The main task has data at these `VOLUME` paths of its image, which its successor gets.
    KeptImageData(&'a str),
    /// The same, but its successor starts without that data.
    UnkeptImageData(&'a str),
    /// A sidecar has data at these `VOLUME` paths of its image.
    SidecarImageData(&'a str),
    /// Its new size is not in force.
    Resize(Resize<'a>),
    /// The kernel has killed this many of its processes.
    OomKills(u64),
    /// It was restarted after a health check with this output.
    FailedCheck(&'a str),
    /// The message is about the init task of this name.
    InitTask(&'a str),
}

/// Why an instance does not have its new CPU or memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resize<'a> {
    /// Its agent has not applied them yet.
    Awaited,
    /// Its agent cannot apply them, for this reason.
    Failed(&'a str),
}

impl fmt::Display for Remark<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeptImageData(paths) => {
                write!(f, "{IMAGE_VOLUME_TEXT} {paths} stays on this node")
            }
            Self::UnkeptImageData(paths) => write!(
                f,
                "a replacement starts without {IMAGE_VOLUME_TEXT} {paths}: mount a named volume there to keep it"
            ),
            Self::SidecarImageData(paths) => write!(f, "{IMAGE_VOLUME_TEXT} {paths}{OF_SIDECAR}"),
            Self::Resize(Resize::Awaited) => f.write_str(RESIZING_TEXT),
            Self::Resize(Resize::Failed(why)) => write!(f, "{RESIZE_FAILED_TEXT}: {why}"),
            Self::OomKills(count) => {
                write!(f, "{OOM_KILLS}{count} of its processes: out of memory")
            }
            Self::FailedCheck(output) => write!(f, "{FAILED_CHECK}{output}"),
            Self::InitTask(name) => write!(f, "{INIT_TASK}{name}"),
        }
    }
}

/// The facts in the status of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks<'a> {
    /// One of its tasks has data at a `VOLUME` of its image.
    pub has_image_data: bool,
    /// The paths of that data in the main task.
    pub image_paths: Vec<&'a str>,
    /// Those in its sidecars.
    pub sidecar_image_paths: Vec<&'a str>,
    /// Why it does not have its new size.
    pub resize: Option<Resize<'a>>,
    /// How many of its processes the kernel has killed.
    pub oom_kills: Option<u64>,
    /// The output of the health check after which it was restarted.
    pub failed_check: Option<&'a str>,
    /// The init task that its main task waits for.
    pub init_task: Option<&'a str>,
    /// The port that another program uses.
    pub taken_port: Option<u16>,
}

impl<'a> Remarks<'a> {
    /// Takes the facts that an agent has reported. The message only supplies the wording of the failures among them.
    #[must_use]
    pub fn of(facts: &'a Facts, code: &str, message: &'a str) -> Self {
        let paths = |all: &'a [String]| all.iter().map(String::as_str).collect();
        let after = |words: &str| {
            message.split_once(words).map_or("", |(_, rest)| rest.trim_start_matches(": "))
        };
        let resize = if facts.resize_failed {
            Resize::Failed(after(RESIZE_FAILED_TEXT))
        } else {
            Resize::Awaited
        };
        Self {
            has_image_data: code == IMAGE_VOLUME
                || !facts.image_paths.is_empty()
                || !facts.sidecar_image_paths.is_empty(),
            image_paths: paths(&facts.image_paths),
            sidecar_image_paths: paths(&facts.sidecar_image_paths),
            resize: facts.resizing.then_some(resize),
            oom_kills: facts.oom_kills,
            failed_check: facts.failed_check.then(|| after(FAILED_CHECK)),
            init_task: facts.init_task.as_deref(),
            taken_port: facts.taken_port,
        }
    }

    /// Reads the code and the message of a status that has no facts.
    #[must_use]
    pub fn parse(code: &str, message: &'a str) -> Self {
        let mut found = Self { has_image_data: code == IMAGE_VOLUME, ..Self::default() };
        if message.is_empty() {
            return found;
        }

        for part in message.split("; ") {
            if let Some(rest) = part.strip_prefix(OOM_KILLS) {
                found.oom_kills = leading_number(rest);
            }
            if let Some((_, rest)) = part.split_once(IMAGE_VOLUME_TEXT) {
                found.has_image_data = true;
                let paths = rest.split([' ', ',', ':']).filter(|word| word.starts_with('/'));
                if part.ends_with(OF_SIDECAR) {
                    found.sidecar_image_paths.extend(paths);
                } else {
                    found.image_paths.extend(paths);
                }
            }
        }

        // A failure that stands beside the mark of a new resize is that of an earlier one.
        if message.contains(RESIZING_TEXT) {
            found.resize = Some(Resize::Awaited);
        } else if let Some((_, why)) = message.split_once(RESIZE_FAILED_TEXT) {
            found.resize = Some(Resize::Failed(why.trim_start_matches(": ")));
        }

        found.failed_check = message.split_once(FAILED_CHECK).map(|(_, output)| output);
        if let Some(rest) = message.trim_start_matches("waiting for ").strip_prefix(INIT_TASK) {
            found.init_task = rest.split([':', ';', ' ']).next();
        }
        // Agents of every release name that port first.
        if code == "PORT_IN_USE" {
            found.taken_port = message.split("port ").skip(1).find_map(leading_number);
        }
        found
    }
}

fn leading_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// The purpose, for [`cannot_listen`], of the port of a TCP route.
pub const TCP_ROUTE: &str = "a TCP route";

/// How a problem in a router's report begins if the router cannot open a port.
#[must_use]
pub fn cannot_listen(purpose: &str, port: u16) -> String {
    format!("cannot listen for {purpose} on port {port}")
}

/// The port in [`cannot_listen`], if it is that of a TCP route.
#[must_use]
pub fn closed_tcp_port(problem: &str) -> Option<u16> {
    let rest = problem.strip_prefix("cannot listen for ")?.strip_prefix(TCP_ROUTE)?;
    leading_number(rest.strip_prefix(" on port ")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remarks_of_one_message_are_told_apart() {
        for data in [Remark::KeptImageData("/a, /b"), Remark::UnkeptImageData("/a, /b")] {
            let resize = Resize::Failed("it uses more");
            let parts =
                [Remark::OomKills(2), data, Remark::SidecarImageData("/c"), Remark::Resize(resize)];
            let message = parts.map(|part| part.to_string()).join("; ");

            let expected = Remarks {
                has_image_data: true,
                image_paths: vec!["/a", "/b"],
                sidecar_image_paths: vec!["/c"],
                resize: Some(resize),
                oom_kills: Some(2),
                ..Remarks::default()
            };
            assert_eq!(Remarks::parse("OUT_OF_MEMORY", &message), expected);
        }
    }

    #[test]
    fn only_the_port_of_a_tcp_route_is_a_closed_one() {
        assert_eq!(closed_tcp_port(&(cannot_listen(TCP_ROUTE, 7001) + ": in use")), Some(7001));
        assert_eq!(closed_tcp_port(&cannot_listen("HTTP", 80)), None);
    }
}
