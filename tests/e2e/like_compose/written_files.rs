//! Files that are mounted without `ro`, under Docker Compose and under Palisade.

use std::{fs, os::unix::fs::PermissionsExt};

use palisade_test_engine::Image;
use serde_json::json;

use super::{MAIN, SIDES, Side};
use crate::support::{Dev, Out, finish, list, text, until};

const VOLUME: &str = "notes_FILE-state-json";
/// Too large for a spec, so it is uploaded.
const LARGE_BYTES: usize = 20_000;

struct Notes<'a> {
    dev: &'a Dev,
    run: &'a dyn Fn(Side, &[&str]) -> Out,
}

#[test]
fn a_mounted_file_can_be_written_and_is_then_the_apps_data() {
    let Some(compose) = &palisade_test_engine::compose() else { return };
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("box:1", &Image::busybox());
    let dev = &Dev::with_engine(&engine.socket());
    let run = &|side: Side, args: &[&str]| {
        let mut command = side.command(dev, &engine, compose);
        if matches!(side, Side::Palisade) && args[0] != "volume" {
            command.arg("compose");
        }
        finish(command.args(args).current_dir(dev.home.path().join(format!("{side:?}/notes"))))
    };
    let notes = Notes { dev, run };

    notes.create();
    notes.edit_what_is_never_written();
    notes.make_a_file_private();
    notes.edit_a_secret();
    notes.write();
    notes.edit_what_is_written();
    notes.both(&["down"]);
}

impl Notes<'_> {
    fn put(&self, name: &str, content: &str) {
        for side in SIDES {
            let directory = self.dev.home.path().join(format!("{side:?}/notes"));
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(name), content).unwrap();
        }
    }

    /// Runs a command on both sides, and returns what Palisade has printed.
    fn both(&self, args: &[&str]) -> Out {
        (self.run)(Side::Compose, args).ok();
        self.ours(args).ok()
    }

    fn ours(&self, args: &[&str]) -> Out {
        (self.run)(Side::Palisade, args)
    }

    fn prints(&self, service: &str, script: &str, wanted: &str) {
        for side in SIDES {
            let out = (self.run)(side, &["exec", "-T", service, "sh", "-c", script]).ok();
            assert_eq!(out.stdout.trim(), wanted, "{side:?}: {script}");
        }
    }

    fn volumes(&self) -> Vec<String> {
        let all = self.dev.json(&["volume", "ls"]);
        list(&all, "").iter().map(|volume| text(volume, "/name").to_owned()).collect()
    }

    fn create(&self) {
        let service = |mounts: &[&str]| {
            json!({
                "image": "box:1", "pull_policy": "never", "command": ["sh", "-c", MAIN], "volumes": mounts,
                "x-palisade": {"update": {"minHealthy": "0s"}},
            })
        };
        let mut services = json!({
            "web": service(&["./state.json:/state.json", "./app.db:/app.db", "./site.conf:/site.conf", "./acme.json:/acme.json"]),
            "reader": service(&["./state.json:/state.json:ro", "/etc/localtime:/etc/localtime:ro"]),
        });
        services["reader"]["secrets"] = json!(["key"]);
        let secrets = json!({"key": {"file": "key.txt"}});
        self.put("compose.yaml", &json!({"services": services, "secrets": secrets}).to_string());
        self.put("key.txt", "old");
        self.put("acme.json", "");
        self.put("state.json", "first\n");
        self.put("site.conf", "one\n");
        self.put("app.db", &"x".repeat(LARGE_BYTES));

        let up = self.both(&["up", "-d"]);
        assert!(!up.stderr.contains("volumes"), "{up:?}");
        let zone = fs::metadata("/etc/localtime").unwrap().len().to_string();
        self.prints("reader", "wc -c </etc/localtime", &zone);
    }

    fn edit_what_is_never_written(&self) {
        self.prints("web", "chmod 600 /site.conf && touch /site.conf && cat /site.conf", "one");
        self.put("site.conf", "two\n");
        self.prints("web", "cat /site.conf", "two");
        self.put("site.conf", "three\n");
        self.both(&["up", "-d"]);
        self.prints("web", "cat /site.conf", "three");
        assert_eq!(self.volumes(), [""; 0]);
    }

    fn make_a_file_private(&self) {
        let uid = rustix::process::geteuid().as_raw();
        let owner = if uid == 0 { 1000 } else { uid };
        for side in SIDES {
            let path = self.dev.home.path().join(format!("{side:?}/notes/acme.json"));
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            std::os::unix::fs::chown(&path, Some(owner), None).unwrap();
        }
        self.both(&["up", "-d"]);
        self.prints("web", "stat -c '%a %u' /acme.json", &format!("600 {owner}"));
    }

    fn edit_a_secret(&self) {
        self.ours(&["restart", "reader"]).ok();
        self.put("key.txt", "new");
        let refused = self.ours(&["restart", "reader"]).says(&["secret key", "compose up -d"]);
        assert_ne!(refused.code, 0);
        self.ours(&["restart", "web"]).ok();
        self.ours(&["restart", "--keep-deployed", "reader"]).ok();

        self.both(&["up", "-d"]);
        self.both(&["restart", "reader"]);
        self.prints("reader", "cat /run/secrets/key", "new");
    }

    fn write(&self) {
        self.prints("web", "echo saved >/state.json && echo >>/app.db && echo same >/run-mark", "");
        until("the volumes", || (self.volumes().len() == 2).then_some(()));
        until("the reader to see the write", || {
            let out = self.ours(&["exec", "-T", "reader", "cat", "/state.json"]);
            (out.stdout == "saved\n").then_some(())
        });
        self.prints("reader", "echo 2>/dev/null >/state.json || cat /state.json", "saved");
        self.both(&["up", "-d"]);
        self.both(&["restart", "web"]);
        self.prints("web", "cat /run-mark", "same");
        let task = ["run", "--rm", "-T", "web", "sh", "-c", "echo task >>/state.json"];
        self.both(&task);

        self.both(&["down", "--volumes"]);
        self.both(&["up", "-d"]);
        let size = LARGE_BYTES + 1;
        self.prints(
            "web",
            "echo $(cat /state.json; wc -c </app.db)",
            &format!("saved task {size}"),
        );
    }

    /// Under Compose, the edit would overwrite what the service has written.
    fn edit_what_is_written(&self) {
        let state = || self.ours(&["exec", "-T", "web", "cat", "/state.json"]);
        self.put("state.json", "edited\n");
        let refused = self.ours(&["up", "-d"]).says(&["both you and the service", VOLUME]);
        assert_ne!(refused.code, 0);
        assert_ne!(state().says(&["both you and the service"]).code, 0);

        self.ours(&["up", "-d", "--keep-written"]).ok();
        assert_eq!(state().ok().stdout, "saved\ntask\n");
        let saved = self.dev.home.path().join("saved");
        self.ours(&["volume", "cp", &format!("{VOLUME}:file"), saved.to_str().unwrap()]).ok();
        assert_eq!(fs::read_to_string(saved).unwrap(), "saved\ntask\n");

        // Once both sides agree, edits apply again.
        self.ours(&["exec", "-T", "web", "sh", "-c", "echo edited >/state.json"]).ok();
        self.put("state.json", "later\n");
        self.ours(&["up", "-d"]).ok();
        assert_eq!(state().ok().stdout, "later\n");
    }
}
