//! Checks that a driver behaves as the agent expects. Call [`run`] from a test of your driver.
//!
//! The instances are shell scripts that need `sh`, `sleep`, `cat` and `test`. Each check panics when it fails.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a test suite over real processes, which fails by panicking"
)]

use std::time::Duration;

use palisade_proto::agent::{self as wire, InstanceSpec, SecretUse};
use tokio::time::{sleep, timeout};

pub use self::network::run_network;
use super::{
    Cause, Driver, End, Instance, Process, SecretValue, SharedDriver, SignalName, Start, log,
};

mod capabilities;
mod network;

const LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// Waits in a way that lets the shell run its traps at once.
const IDLE: &str = "while :; do sleep 1 & wait $!; done";

/// Runs the checks for all drivers, and those for what this one says it can do. See also [`run_network`].
///
/// `open` creates the driver. It is called again, after the first driver was dropped, as an agent that restarts would, and
/// must use the same directory. `adapt` adds what the driver needs to a spec whose `command` is set, such as an image.
///
/// # Panics
/// When the driver fails a check.
pub async fn run(open: impl AsyncFn() -> SharedDriver, adapt: impl Fn(&mut InstanceSpec)) {
    let driver = open().await;
    assert!(driver.is_available(), "the driver is not available");
    let suite = Suite { driver: driver.as_ref(), adapt: &adapt };
    suite.claims_are_complete();
    suite.an_unknown_instance_is_no_error().await;
    futures::join!(
        suite.exits_logs_and_runs(),
        suite.a_stop_is_recorded_and_signalled(),
        suite.a_missing_program_is_not_started(),
        suite.secrets_files_and_exec(),
        suite.a_resize_keeps_the_run(),
        suite.a_sidecar_shares_a_mount_and_ends_alone(),
    );
    let script = format!("trap 'echo later; exit 7' USR1; echo early; {IDLE}");
    let before = suite.launch(suite.start("adopted", &script, 3)).await;
    suite.logged("adopted", "early").await;
    drop(driver);

    let driver = open().await;
    let suite = Suite { driver: driver.as_ref(), adapt: &adapt };
    let listed = driver.list().await.unwrap();
    let listed: Vec<_> = listed.into_iter().map(|one| (one.id, one.run, one.process)).collect();
    assert_eq!(listed, [(before.id, 3, before.process)], "a new driver adopts what runs");
    assert!(driver.signal("adopted", SignalName::Usr1).await.unwrap());
    assert_eq!(suite.end("adopted").await.code, 7, "it sees the exit of what it adopted");
    assert_eq!(suite.log("adopted", 0).0, "early\nlater\n", "no line is lost or repeated");
    suite.remove("adopted").await;
}

struct Suite<'a> {
    driver: &'a dyn Driver,
    adapt: &'a dyn Fn(&mut InstanceSpec),
}

impl Suite<'_> {
    fn start(&self, id: &str, script: &str, run: u32) -> Start {
        self.start_command(id, &["sh", "-c", script], run)
    }

    fn start_command(&self, id: &str, command: &[&str], run: u32) -> Start {
        let mut spec = InstanceSpec {
            id: id.to_owned(),
            name: format!("{id}-1"),
            workload: id.to_owned(),
            spec_version: 4,
            driver: self.driver.name().to_owned(),
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            env: [("GREETING".to_owned(), "hello".to_owned())].into(),
            stop_grace_ms: 1500,
            fence: Some(wire::Fence { epoch: 1, term: 2, index: 3 }),
            ..InstanceSpec::default()
        };
        (self.adapt)(&mut spec);
        Start { spec, run, restarts: run - 1, node: "node-1".to_owned(), secrets: [].into() }
    }

    async fn launch(&self, start: Start) -> Instance {
        let attempts = async {
            while let Err(problem) = self.driver.start(start.clone()).await {
                assert!(self.driver.is_pending(&problem), "{}: {problem}", start.spec.id);
                sleep(POLL).await;
            }
        };
        timeout(LIMIT, attempts).await.expect("the start stays pending");
        self.inspect(&start.spec.id).await
    }

    async fn inspect(&self, id: &str) -> Instance {
        self.driver.inspect(id).await.unwrap().unwrap_or_else(|| panic!("{id} is not known"))
    }

    async fn end(&self, id: &str) -> End {
        timeout(LIMIT, self.driver.ended(id)).await.unwrap_or_else(|_| panic!("{id} does not end"));
        match self.inspect(id).await.process {
            Process::Ended(end) => end,
            other => panic!("`ended` completed while {id} is {other:?}"),
        }
    }

    /// Standard output and standard error.
    fn log(&self, id: &str, tail: u32) -> (String, String) {
        let mut reader = self.driver.logs(id, tail).unwrap();
        let (mut out, mut err) = (String::new(), String::new());
        while let log::Next::Chunk(chunk) = reader.next_chunk().unwrap() {
            let stream = if chunk.stderr { &mut err } else { &mut out };
            stream.push_str(&String::from_utf8_lossy(&chunk.data));
        }
        (out, err)
    }

    async fn logged(&self, id: &str, text: &str) {
        let appears = async {
            while !self.log(id, 0).0.contains(text) {
                sleep(POLL).await;
            }
        };
        let appeared = timeout(LIMIT, appears).await.is_ok();
        assert!(appeared, "{text:?} is not in the log of {id}: {:?}", self.log(id, 0));
    }

    async fn remove(&self, id: &str) {
        self.driver.remove(id).await.unwrap();
        assert_eq!(self.driver.inspect(id).await, Ok(None), "nothing is left of {id}");
    }

    async fn kill_and_remove(&self, id: &str) {
        self.driver.kill(id).await.unwrap();
        self.end(id).await;
        self.remove(id).await;
    }

    async fn an_unknown_instance_is_no_error(&self) {
        let (driver, id) = (self.driver, "unknown");
        assert_eq!(driver.inspect(id).await, Ok(None));
        assert_eq!(driver.stop(id, SignalName::Term, Duration::ZERO).await, Ok(()));
        assert_eq!(driver.kill(id).await, Ok(()));
        assert_eq!(driver.remove(id).await, Ok(()));
        assert_eq!(driver.logs(id, 0).unwrap_err().code, "INSTANCE_UNKNOWN");
        timeout(LIMIT, driver.ended(id)).await.expect("what does not exist has ended");
    }

    async fn exits_logs_and_runs(&self) {
        let id = "exits";
        let script =
            "echo $GREETING $PALISADE_INSTANCE_NAME $PALISADE_NODE; echo bad >&2; exit 137";
        let start = self.start(id, script, 1);
        let one = self.launch(start.clone()).await;
        assert_eq!((one.run, one.spec_version, one.fence.index), (1, 4, 3));
        assert_eq!(one.stop_grace, Duration::from_millis(1500));
        let end = self.end(id).await;
        assert_eq!((&end.cause, end.code, end.signal), (&Cause::Exited, 137, 0));
        assert!(!end.out_of_memory, "the exit code 137 alone is no out-of-memory kill");
        self.launch(start.clone()).await;
        let once = ("hello exits-1 node-1\n".to_owned(), "bad\n".to_owned());
        assert_eq!(
            self.log(id, 0),
            once,
            "a run is started once, and its log is complete at its end"
        );

        let two = self.launch(self.start(id, "echo second", 2)).await;
        assert_eq!((two.run, two.restarts), (2, 1));
        assert!(self.end(id).await.success());
        assert_eq!(self.log(id, 0).0, format!("{}second\n", once.0), "the log spans runs");
        assert_eq!(self.log(id, 1), ("second\n".to_owned(), String::new()));
        assert_eq!(self.driver.start(start).await.unwrap_err().code, "STALE_START");
        self.remove(id).await;
    }

    async fn a_stop_is_recorded_and_signalled(&self) {
        let (driver, id) = (self.driver, "stops");
        let script = format!("trap 'echo hup' HUP; trap 'echo term' TERM; echo ready; {IDLE}");
        let start = self.start(id, &script, 1);
        // Of two starts at the same time one may be refused.
        let _ = futures::join!(driver.start(start.clone()), driver.start(start.clone()));
        let one = self.launch(start).await;
        assert!(matches!(one.process, Process::Running { .. }), "{one:?}");
        self.logged(id, "ready").await;
        assert_eq!(driver.remove(id).await.unwrap_err().code, "STILL_RUNNING");
        assert_eq!(driver.start(self.start(id, "", 2)).await.unwrap_err().code, "STILL_RUNNING");
        assert_eq!(driver.signal(id, SignalName::Hup).await, Ok(true));
        self.logged(id, "hup").await;
        assert_eq!(self.inspect(id).await.stop_asked, None, "a signal is not a stop");

        // The call returns at once, however long the grace period is. The agent kills after it.
        let grace = Duration::from_secs(3600);
        timeout(LIMIT, driver.stop(id, SignalName::Term, grace)).await.unwrap().unwrap();
        self.logged(id, "term").await;
        assert_eq!(self.inspect(id).await.stop_asked.map(|stop| stop.grace), Some(grace));
        driver.kill(id).await.unwrap();
        let end = self.end(id).await;
        assert_eq!((end.signal, end.out_of_memory), (9, false));
        assert_eq!(self.log(id, 0).0, "ready\nhup\nterm\n", "two starts of a run are one process");
        assert_eq!(driver.signal(id, SignalName::Hup).await, Ok(false));
        self.remove(id).await;
    }

    async fn a_missing_program_is_not_started(&self) {
        self.launch(self.start_command("missing", &["no-such-program"], 1)).await;
        match self.end("missing").await.cause {
            Cause::NotStarted(problem) => {
                assert_eq!(problem.code, "COMMAND_NOT_FOUND", "{problem}")
            }
            other => panic!("a missing program ended as {other:?}"),
        }
        self.remove("missing").await;
    }

    async fn secrets_files_and_exec(&self) {
        let (driver, id) = (self.driver, "execs");
        let mut start = self.start(id, &format!("cat conf/a; echo \"<$TOKEN>\"; {IDLE}"), 1);
        start.spec.files.insert("conf/a".to_owned(), b"file ".to_vec());
        let secret = if driver.takes_secrets() { "canary" } else { "" };
        if driver.takes_secrets() {
            start.spec.secret_env.insert("TOKEN".to_owned(), SecretUse::default());
            start.secrets.insert("TOKEN".to_owned(), SecretValue::new(secret.into()));
        }
        self.launch(start).await;
        self.logged(id, &format!("file <{secret}>")).await;
        let script =
            format!("test \"$GREETING$TOKEN\" = hello{secret} && test -f conf/a && exit 5");
        let command = ["sh", "-c", &script].map(str::to_owned).to_vec();
        assert_eq!(driver.exec(id, command).await, Ok(5), "exec has the instance's environment");
        assert!(driver.usage(id).await.is_none_or(|usage| usage.memory_bytes > 0));
        self.kill_and_remove(id).await;
    }
}
