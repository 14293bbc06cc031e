//! User mistakes. Each must produce a clear error and leave the running app unchanged.

use std::fs;

use anyhow::{Context, Result};

use super::{APP, scenario::Scenario};

const USAGE: i32 = 2;
const CONFLICT: i32 = 4;
const OVER_THE_EXAMPLE: &[&str] = &["-f", "compose.yaml", "-f", "wrong/bad.yaml"];
const ALONE: &[&str] = &["-f", "wrong", "--app", APP];

/// The text of `wrong/bad.yaml`, the flags of `up`, its exit code, and a part of its error.
const MISTAKES: [(&str, &[&str], i32, &str); 12] = [
    ("variables: {}\nname: web\ntask: {image: 'a:${var.tag}'}", ALONE, USAGE, "not declared"),
    ("variables: {tag: ~}\nname: web\ntask: {image: 'a:${var.tag}'}", ALONE, USAGE, "no value"),
    ("services: {db: {image: '${TAG:?set the tag}'}}", OVER_THE_EXAMPLE, USAGE, "set the tag"),
    ("", &["--var", "SITE=a\"b\nc: d"], USAGE, "must be only a host name"),
    ("services: {db: {depends_on: [web]}}", OVER_THE_EXAMPLE, USAGE, "cycle"),
    ("services: {a: {extends: b}, b: {extends: a}}", OVER_THE_EXAMPLE, USAGE, "cycle"),
    ("include: [bad.yaml]", &["-f", "wrong/bad.yaml", "--app", APP], USAGE, "cycle"),
    ("", &["-f", "empty", "--app", APP], USAGE, "contain no"),
    ("", ALONE, USAGE, "is empty"),
    ("name: other\ntask: {command: [sleep, 60]}", ALONE, CONFLICT, "remove every service"),
    // The workload `notes-claimed` exists, and is not the app's.
    ("services: {claimed: {image: 'postgres:17'}}", OVER_THE_EXAMPLE, CONFLICT, "notes-claimed"),
    (
        "services:\n  \
         a: {image: 'postgres:17', volumes: ['new:/new'], x-palisade: {placement: {includes: [chaos-1]}}}\n  \
         b: {image: 'postgres:17', volumes: ['new:/new'], x-palisade: {placement: {includes: [chaos-2]}}}\n\
         volumes: {new: {}}",
        OVER_THE_EXAMPLE,
        CONFLICT,
        "fit on no one node",
    ),
];

impl Scenario<'_> {
    pub(crate) async fn bad_input(&mut self) -> Result<()> {
        for folder in ["wrong", "empty"] {
            fs::create_dir(self.laptop.path(folder))
                .with_context(|| format!("cannot create {folder}"))?;
        }
        self.laptop.write("claimed.yaml", "{name: notes-claimed, count: 0, task: {image: x}}")?;
        self.laptop.ok(&["workload", "apply", "-f", "claimed.yaml"]).await?;
        let before = self.serving().await?;
        for (text, flags, code, words) in MISTAKES {
            self.laptop.write("wrong/bad.yaml", text)?;
            let ended = self.laptop.run(&[&["up"], flags].concat()).await?;
            ended.expect(code, &[words]).with_context(|| format!("with {text:?}"))?;
        }
        self.check_untouched(&before).await?;
        self.laptop.ok(&["workload", "rm", "notes-claimed"]).await?;
        self.two_at_once().await
    }

    async fn two_at_once(&mut self) -> Result<()> {
        let first = self.start_slow_deploy("two-at-once").await?;
        let second = self.laptop.run(&["up", "--var", "SITE=other.localhost"]).await?;
        second.expect(CONFLICT, &["palisade job cancel"])?;
        first.end().await?.expect(0, &[])?;
        self.check_title(APP, &self.title).await
    }
}
