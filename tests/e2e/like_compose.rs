//! The same seeded sequence under Docker Compose and under Palisade. After each step the engine is asked which services run
//! and which files they see. `COMPARE_SEED` and `COMPARE_ROUNDS` choose another sequence.

mod commands;
mod containers;
mod written_files;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use palisade_test_engine::{Engine, Image};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::{Dev, Out, finish, until};

/// It has a `VOLUME` at `/files/image`. `/files/own` is part of the container.
const IMAGE: &str = "like-compose:1";
const PROJECTS: [(&str, &str); 3] = [
    (
        "apart",
        "
        db: {restart: always, volumes: ['plain:/files/plain', 'named:/files/named']}
        web: {volumes: ['./data:/files/data', 'outside:/files/outside']}",
    ),
    (
        "sharing",
        "
        web: {restart: on-failure, volumes: &all ['plain:/files/plain', './data:/files/data']}
        worker: {volumes: *all}",
    ),
    (
        "bare",
        "
        cache: {restart: unless-stopped, volumes: [/files/anonymous]}
        web: {}",
    ),
];
const MAIN: &str = "trap 'exit 0' TERM; trap 'exit 1' USR1; sleep 9999 & wait";
/// Prints what a container sees, and then leaves the file `$0` in each place.
const VISIT: &str = "cd /files; echo $SERVICE $EDITS */*; for place in *; do : >$place/$0; done";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Up,
    Edit,
    Crash,
    Rename,
    Run,
    Down,
    DownVolumes,
}

#[derive(Clone, Copy, Debug)]
enum Side {
    Compose,
    Palisade,
}

const SIDES: [Side; 2] = [Side::Compose, Side::Palisade];

impl Side {
    /// Its program, without arguments.
    fn command(self, dev: &Dev, engine: &Engine, compose: &Path) -> Command {
        let mut command = match self {
            Self::Palisade => dev.home.command::<&str>(&[]),
            Self::Compose => {
                let mut command = Command::new(compose);
                command.env_clear().env("HOME", dev.home.path()).stdin(Stdio::null());
                command
            }
        };
        command.env("DOCKER_HOST", format!("unix://{}", engine.socket().display()));
        command
    }
}

struct Project<'a> {
    engine: &'a Engine,
    dev: &'a Dev,
    compose: &'a PathBuf,
    name: &'a str,
    seed: u64,
    services: BTreeMap<String, Value>,
    history: Vec<Step>,
}

#[test]
fn the_same_services_run_and_the_same_files_survive() {
    let Some(compose) = &palisade_test_engine::compose() else { return };
    let Some(engine) = palisade_test_engine::docker() else { return };
    let image = Image::busybox().file("/files/own/first", "").file("/files/image/first", "");
    engine.import(IMAGE, &image.change("VOLUME /files/image"));
    let dev = &Dev::with_engine(&engine.socket());
    let setting = |name| std::env::var(name).map_or(1, |text| text.parse::<u64>().unwrap());
    let (engine, seed): (&Engine, _) = (&engine, setting("COMPARE_SEED"));
    std::thread::scope(|scope| {
        for (name, services) in PROJECTS {
            let (services, history) = (serde_yaml_ng::from_str(services).unwrap(), Vec::new());
            let project = Project { engine, dev, compose, name, seed, services, history };
            scope.spawn(move || project.live(setting("COMPARE_ROUNDS")));
        }
    });
}

impl Project<'_> {
    /// Each round has every kind of step.
    fn live(mut self, rounds: u64) {
        use Step::{Crash, Down, DownVolumes, Edit, Rename, Run, Up};
        for side in SIDES {
            fs::create_dir_all(self.directory(side).join("data")).unwrap();
            fs::write(self.directory(side).join("data/first"), "").unwrap();
        }
        let outside = format!("outside-{}", self.name);
        let mount = format!("--volume={outside}:/outside");
        self.engine.run(&["run", "--rm", &mount, IMAGE, "touch", "/outside/first"]);
        self.call(Side::Palisade, &["volume", "cp", "data", &format!("{outside}:")]).ok();
        self.take(Up);
        for _ in 0..rounds {
            let mut steps = [Edit, Crash, Rename, Run, Down, DownVolumes];
            steps.sort_by_key(|step| self.random(&format!("{step:?}")));
            for step in steps {
                let is_deployed = matches!(self.history.last(), Some(Up | Run));
                if !is_deployed
                    && (matches!(step, Crash | Run) || !self.random("up").is_multiple_of(4))
                {
                    self.take(Up);
                }
                self.take(step);
            }
        }
        self.take(Up);
        self.take(DownVolumes);
    }

    fn random(&self, purpose: &str) -> usize {
        let place = format!("{} {} {} {purpose}", self.seed, self.name, self.history.len());
        Sha256::digest(place)[0].into()
    }

    fn take(&mut self, step: Step) {
        self.history.push(step);
        let (number, chosen) = (self.history.len(), self.random("service") % self.services.len());
        let service = self.services.keys().nth(chosen).unwrap().clone();
        match step {
            Step::Edit => {
                self.services.get_mut(&service).unwrap()["environment"]["EDITS"] = json!(number)
            }
            Step::Rename => {
                let settings = self.services.remove(&service).unwrap();
                self.services.insert(
                    format!("{}{number}", service.trim_end_matches(char::is_numeric)),
                    settings,
                );
            }
            _ => {}
        }
        let [theirs, ours] = SIDES.map(|side| {
            self.write(side);
            let printed = self.apply(side, step, &service);
            let visit = |(_, id): &(String, String)| {
                self.engine.run(&["exec", id, "sh", "-c", VISIT, &number.to_string()])
            };
            (printed, Vec::from_iter(self.running(side).iter().map(visit)))
        });
        assert!(step != Step::Up || theirs.1.len() == self.services.len(), "{theirs:?}");
        let Self { name, seed, history, .. } = self;
        assert_eq!(
            theirs, ours,
            "Compose (left) and Palisade differ: {name}, seed {seed}, {history:?}"
        );
    }

    /// Returns what a one-off container has printed.
    fn apply(&self, side: Side, step: Step, service: &str) -> String {
        let line = match (step, side) {
            (Step::Edit | Step::Rename, _) => return String::new(),
            (Step::Crash, _) => {
                self.crash(side);
                return String::new();
            }
            (Step::Up, Side::Compose) => "up --detach --remove-orphans",
            (Step::Up, Side::Palisade) if self.history.contains(&Step::Rename) => {
                "up --start-empty --switch-volumes"
            }
            (Step::Up, Side::Palisade) => "up --start-empty",
            (Step::Down, Side::Compose) => "down --remove-orphans",
            (Step::Down, Side::Palisade) => "down --leave-image-volumes",
            (Step::DownVolumes, Side::Compose) => "down --remove-orphans --volumes",
            (Step::DownVolumes, Side::Palisade) => "down --volumes",
            (Step::Run, Side::Compose) => "run --rm -T",
            (Step::Run, Side::Palisade) => "app run",
        };
        let (words, file) = (Vec::from_iter(line.split(' ')), format!("run{}", self.history.len()));
        if step == Step::Run {
            let command = [service, "sh", "-c", &format!("{VISIT}; exit 42"), &file];
            return self.call(side, &[&words[..], &command].concat()).ends(42).stdout;
        }
        let (before, out) = (self.running(side), self.call(side, &words));
        // `palisade down` reports an app that is already gone.
        let is_gone = step != Step::Up && before.is_empty() && out.code == 3;
        assert!(out.code == 0 || is_gone, "{:?}: {out:#?}", self.history);
        if matches!((step, side), (Step::Up, Side::Palisade)) {
            self.check_known_differences(&before, &out);
        }
        String::new()
    }

    /// `up` must say each difference that the Compose guide lists. `before` are the containers that ran before it.
    fn check_known_differences(&self, before: &[(String, String)], up: &Out) {
        for (gone, _) in before.iter().filter(|(name, _)| !self.services.contains_key(name)) {
            assert!(
                up.stdout.contains(&format!("remove  workload/{}-{gone}", self.name)),
                "{up:?}"
            );
        }
        let since_last = self.history.rsplit(|step| *step == Step::Up).nth(1).unwrap();
        if !since_last.contains(&Step::Down) || since_last.contains(&Step::DownVolumes) {
            return;
        }
        for (service, id) in self.running(Side::Palisade) {
            if self.services[&service]["volumes"][0] == "/files/anonymous" {
                assert!(up.stderr.contains("keeps its files after `down`"), "{up:?}");
                self.engine.run(&["exec", &id, "sh", "-c", "rm -f /files/anonymous/*"]);
            }
        }
    }

    /// Makes each service exit with code 1, and waits for those that have a restart policy.
    fn crash(&self, side: Side) {
        let started = |id: &str| {
            finish(self.engine.command().args(["inspect", "--format={{.State.StartedAt}}", id]))
                .stdout
        };
        for (service, id) in self.running(side) {
            let (before, restarts) = (started(&id), self.services[&service]["restart"].is_string());
            // `docker kill` would turn the restart policy off. This command can be killed with the container.
            finish(self.engine.command().args(["exec", &id, "kill", "-USR1", "1"]));
            until(&format!("the crash of {service} in {} under {side:?}", self.name), || {
                // In this order, so that a container that has not crashed yet does not count as restarted.
                let has_restarted = started(&id) != before;
                let runs = self.running(side).iter().any(|(name, _)| *name == service);
                (if restarts { has_restarted && runs } else { !runs }).then_some(())
            });
            if matches!(side, Side::Palisade) {
                let prefix = format!("{}-{service}-", self.name);
                until("the node's report of the crash", || {
                    let mut all = self.dev.instances().into_iter();
                    (all.any(|one| one.name.starts_with(&prefix) && one.phase == "healthy")
                        == restarts)
                        .then_some(())
                });
            }
        }
    }

    /// Precedes the service's name in the command of each container.
    fn marker(&self, side: Side) -> String {
        format!("{side:?}-{}-", self.name)
    }

    /// The service and the id of each container that runs.
    fn running(&self, side: Side) -> Vec<(String, String)> {
        let listed = self.engine.run(&[
            "ps",
            "--no-trunc",
            "--filter=status=running",
            "--format={{.ID}} {{.Command}}",
        ]);
        let mut all = Vec::from_iter(listed.lines().filter_map(|line| {
            let service = line.split_once(&self.marker(side))?.1.trim_end_matches('"');
            Some((service.to_owned(), line.split_once(' ')?.0.to_owned()))
        }));
        all.sort();
        all
    }

    fn directory(&self, side: Side) -> PathBuf {
        self.dev.home.path().join(format!("{side:?}/{}", self.name))
    }

    fn write(&self, side: Side) {
        let mut services = self.services.clone();
        for (name, service) in &mut services {
            service["image"] = json!(IMAGE);
            service["pull_policy"] = json!("never");
            service["command"] = json!(["sh", "-c", MAIN, self.marker(side) + name]);
            service["environment"]["SERVICE"] = json!(name);
            service["x-palisade"] = json!({"update": {"minHealthy": "0s"}});
        }
        let volumes = json!({
            "plain": null,
            "named": {"name": format!("named-{}", self.name)},
            "outside": {"name": format!("outside-{}", self.name), "external": true},
        });
        let file = json!({"services": services, "volumes": volumes});
        fs::write(self.directory(side).join("compose.yaml"), file.to_string()).unwrap();
    }

    fn call(&self, side: Side, args: &[&str]) -> Out {
        let mut command = side.command(self.dev, self.engine, self.compose);
        finish(command.args(args).current_dir(self.directory(side)))
    }
}
