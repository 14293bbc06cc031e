//! Two people and CI deploy one app from real Git checkouts, and a viewer reads it.

use std::{fs, path::PathBuf, process::Command};

use crate::support::{Dev, Out, finish, http::BASE, text};

/// A process, so that the test needs no engine.
const COMPOSE: &str = "
name: shop
services:
  web:
    image: unused
    restart: always
    environment: {RELEASE: first}
    x-palisade:
      task: {command: [sh, -c, 'exec sleep 900', '${PASSWORD:-none}'], image: null, container: null}
      health: null
      stopGrace: 1s
      update: {minHealthy: 0s}
";

struct Checkout<'a> {
    dev: &'a Dev,
    directory: PathBuf,
}

impl<'a> Checkout<'a> {
    /// Runs a line of shell in `parent`, which leaves a directory `shop` there.
    fn create(dev: &'a Dev, parent: &str, script: &str) -> Self {
        let parent = Self { dev, directory: dev.home.path().join(parent) };
        fs::create_dir(&parent.directory).unwrap();
        parent.shell(0, script);
        Self { dev, directory: parent.directory.join("shop") }
    }

    /// Its commits are made on this day.
    #[track_caller]
    fn shell(&self, day: u32, script: &str) {
        let mut shell = Command::new("sh");
        for who in ["AUTHOR", "COMMITTER"] {
            shell
                .env(format!("GIT_{who}_NAME"), "a")
                .env(format!("GIT_{who}_EMAIL"), "a@example.test");
            shell
                .env(format!("GIT_{who}_DATE"), format!("@{} +0000", 1_700_000_000 + day * 86_400));
        }
        finish(
            shell
                .args(["-ec", script])
                .env("HOME", self.dev.home.path())
                .current_dir(&self.directory),
        )
        .ok();
    }

    /// Edits the release, and then runs a line of shell.
    #[track_caller]
    fn edit(&self, day: u32, release: &str, then: &str) {
        self.shell(
            day,
            &format!("sed -i 's/RELEASE: [a-z]*/RELEASE: {release}/' compose.yaml; {then}"),
        );
    }

    fn up(&self, flags: &[&str], variables: &[(&str, &str)]) -> Out {
        let mut command = self.dev.home.command(&[&["up"], flags].concat());
        for name in ["GITHUB_HEAD_REF", "GITHUB_REF_TYPE", "GITHUB_REF_NAME", "BRANCH_NAME"] {
            command.env_remove(name);
        }
        finish(command.envs(variables.iter().copied()).current_dir(&self.directory))
    }

    #[track_caller]
    fn deploys(&self, release: &str) {
        self.up(&[], &[]).ok();
        assert_eq!(deployed_release(self.dev), release);
    }
}

fn deployed_release(dev: &Dev) -> String {
    text(&dev.json(&["workload", "show", "shop-web"]), "/spec/task/env/RELEASE").to_owned()
}

/// The origin, and the first person's clone with one commit.
fn first_checkout(dev: &Dev) -> Checkout<'_> {
    let first = Checkout::create(
        dev,
        "first",
        "git init --bare -b main ../origin; git clone ../origin shop",
    );
    fs::write(first.directory.join("compose.yaml"), COMPOSE).unwrap();
    first
        .shell(0, "git checkout -B main; git add -A; git commit -m first; git push -u origin main");
    first
}

/// `APP-14`
#[test]
fn an_ordinary_week_needs_no_flag_and_a_checkout_that_is_behind_is_refused() {
    let dev = Dev::small();
    let first = first_checkout(&dev);
    let second = Checkout::create(&dev, "second", "git clone ../origin shop");
    first.edit(1, "committed", "git commit -am committed");
    first.deploys("committed");
    first.edit(2, "amended", "git commit -a --amend -m amended; git push");
    first.deploys("amended");

    second.shell(3, "touch notes; git add notes; git commit -m notes");
    second.up(&[], &[]).ends(4).says(&["is behind", "amended", "pull", "--older"]);
    assert_eq!(deployed_release(&dev), "amended");
    second.shell(3, "git pull --rebase");
    second.edit(3, "uncommitted", "true");
    second.deploys("uncommitted");

    // The deployed commit is replaced on its way to the origin.
    second.shell(4, "git commit -am unpushed");
    second.deploys("uncommitted");
    first.edit(5, "squashed", "git commit -am squashed; git push");
    first.deploys("squashed");
    first.shell(6, "git revert --no-edit HEAD; git push");
    first.deploys("amended");

    second.shell(7, "git checkout -b draft");
    second.deploys("uncommitted");
    first.deploys("amended");
    second.shell(7, "git checkout --detach");
    second.deploys("uncommitted");
    first.deploys("amended");

    first.edit(8, "pushed", "git commit -am pushed; git push");
    let clone = "git clone --depth 1 \"file://$HOME/origin\" shop; git -C shop checkout --detach";
    let in_ci = [("CI", "true"), ("GITHUB_REF_NAME", "main")];
    let ci = Checkout::create(&dev, "ci", clone);
    ci.up(&[], &in_ci).ok();
    assert_eq!(deployed_release(&dev), "pushed");

    // An old job of CI runs again.
    first.edit(9, "newest", "git commit -am newest; git push");
    first.deploys("newest");
    ci.up(&[], &in_ci).ends(4).says(&["is behind"]);
    ci.up(&["--older"], &in_ci).ok();
    assert_eq!(deployed_release(&dev), "pushed");

    Checkout::create(&dev, "plain", "mkdir shop; cp ../first/shop/compose.yaml shop")
        .deploys("newest");
}

/// `APP-15`
#[test]
fn a_viewer_reads_no_setting_in_a_command_and_a_flag_is_remembered() {
    let dev = Dev::small();
    let first = first_checkout(&dev);
    first.up(&["--var", "PASSWORD=marked-old"], &[]).ok();
    first.up(&["--var", "PASSWORD=marked-new"], &[]).ok();
    assert!(first.up(&[], &[]).ok().stdout.contains("unchanged"));

    let file = dev.home.path().join("viewer.token");
    dev.palisade(&[
        "api-token",
        "create",
        "reader",
        "--role",
        "viewer",
        "--out",
        file.to_str().unwrap(),
    ])
    .ok();
    let (operator, mut viewer) = (dev.api(), dev.api());
    fs::read_to_string(file).unwrap().trim().clone_into(&mut viewer.token);
    for path in [
        "workloads",
        "workloads/shop-web",
        "workloads/shop-web/versions",
        "workloads/shop-web/history",
        "apps/shop/document",
    ] {
        let path = format!("{BASE}/{path}");
        let [seen, shown] =
            [&operator, &viewer].map(|api| api.send(0, "GET", &path, &[], b"").unwrap().body);
        assert!(seen.contains("marked-"), "{path}: {seen}");
        assert!(shown.contains("(hidden") && !shown.contains("marked-"), "{path}: {shown}");
    }

    let spec = "{name: copy, task: {command: ['(hidden from those who may not deploy this app)']}}";
    let spec = dev.home.write("copy.yaml", spec);
    let refused = dev.palisade(&["workload", "apply", "-f", spec.to_str().unwrap()]);
    assert_ne!(refused.says(&["placeholder"]).code, 0);
}
