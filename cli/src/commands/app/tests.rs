//! From files of specs to an app's document: folders, variables and overlays.

use std::{
    fs,
    io::Write,
    os::{fd::AsRawFd, unix::fs::symlink},
};

use clap::Parser;
use serde_json::json;
use tempfile::TempDir;

use super::{
    files::{Files, Rules},
    plan::Detail,
    project::ProjectFlags,
    responses::{AppRecord, Identity, Plan, parse},
    specs::Specs,
    *,
};
use crate::output::Exit;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: ProjectFlags,
}

struct Folder(TempDir);

impl Folder {
    fn with(files: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Self(dir)
    }

    /// The document for these flags. `@` stands for the folder.
    fn document(&self, args: &[&str]) -> Outcome<Value> {
        let args = args.iter().map(|arg| arg.replacen('@', self.0.path().to_str().unwrap(), 1));
        let flags = Line::parse_from(["up".to_owned()].into_iter().chain(args)).flags;
        let files = Files::find(
            &flags.files,
            &flags.variables.var_files,
            &palisade_compose::Options::default(),
        )?;
        let mut document = json!({});
        Specs::load(&files.specs)?.add_to(&mut document, &flags.variables.read()?)?;
        Ok(document)
    }

    #[track_caller]
    fn refuses(&self, args: &[&str], words: &str) {
        let failure = self.document(args).unwrap_err();
        assert!(failure.to_string().contains(words), "no {words:?} in {failure}");
        assert_ne!(failure.exit, Exit::Ok);
    }
}

fn web(text: &str, args: &[&str]) -> Value {
    let document = Folder::with(&[("a.yaml", text)]).document(&[&["-f", "@"], args].concat());
    document.unwrap()["workloads"][0].clone()
}

#[test]
fn a_value_cannot_change_the_structure_or_refer_to_anything() {
    let text =
        "variables: {v: 1.10, w: x}\nname: web\ntask: {image: 'a:${var.v}', env: {V: '${var.v}'}}";
    assert_eq!(web(text, &[])["task"], json!({"image": "a:1.10", "env": {"V": "1.10"}}));
    for value in ["a\"b'c", "x\ncount: 9", "{secret: s}", "${var.w}", "null", "", "a=b"] {
        let spec = web(text, &["--var", &format!("v={value}")]);
        let task = json!({"image": format!("a:{value}"), "env": {"V": value}});
        assert_eq!(spec, json!({"name": "web", "task": task}));
    }
    let expands = "variables: {v: ~}\nname: web\ntask: {expand: true, args: ['${A} ${var.v}']}";
    assert_eq!(web(expands, &["--var", "v=${secret:s}"])["task"]["args"][0], "${A} $${secret:s}");
}

#[test]
fn a_typed_variable_is_a_number_only_where_text_does_not_belong() {
    let text = "variables: {n: {type: number, default: 2}}\nname: web\ncount: ${var.n}\n\
                task: {env: {N: '${var.n}', 'K${var.n}': '$${var.n}'}}";
    let spec = web(text, &["--var", "n=3"]);
    assert_eq!(spec["count"], 3);
    assert_eq!(spec["task"]["env"], json!({"N": "3", "K3": "${var.n}"}));
}

#[test]
fn a_file_without_declarations_stays_as_it_is() {
    let plain = "name: web\ntask: {args: ['${var.v}', '$${var.v}', '${var.']}";
    let others = Folder::with(&[("a.yaml", plain), ("b.yaml", "variables: {v: 1}")]);
    others.refuses(&["-f", "@"], "${var.v} is not substituted");

    let folder = Folder::with(&[("a.yaml", plain), ("b.yaml", "variables: {w: 1}")]);
    let document = folder.document(&["-f", "@"]).unwrap();
    assert_eq!(
        document["workloads"][0]["task"]["args"],
        json!(["${var.v}", "$${var.v}", "${var."])
    );
}

#[test]
fn flags_override_files_of_values_which_override_defaults() {
    let folder = Folder::with(&[
        ("a.yaml", "variables: {a: 0, b: 0, c: 0}\n---\nname: web\npool: ${var.a}${var.b}${var.c}"),
        ("values.yaml", "b: 1.0\nc: 1"),
    ]);
    let document = folder.document(&["-f", "@", "--var", "c=2", "--var-file", "@/values.yaml"]);
    assert_eq!(document.unwrap()["workloads"], json!([{"name": "web", "pool": "01.02"}]));
}

#[test]
fn bad_variables_are_refused() {
    for (variables, pool, args, words) in [
        ("{a: 1}", "${var.b}", &[][..], "/pool: the variable \"b\" is not declared"),
        ("{a: 1}", "${var.a", &[], "is not followed by a name"),
        ("{a: 1}", "${var.a:-x}", &[], "is not followed by a name"),
        ("{a: 1}", "x", &["--var", "b=1"], "--var sets the variable \"b\", which no file declares"),
        ("{a: ~, b: {description: A tag}}", "x", &[], "no value for the variables a, b (A tag)"),
        ("{a: {type: number}}", "x", &["--var", "a=two"], "is not a number"),
        ("{a: {defualt: 1}}", "x", &[], "unknown field \"defualt\""),
        ("{a: [1]}", "x", &[], "has a list"),
        ("{a b: 1}", "x", &[], "must have a name"),
        ("[a]", "x", &[], "variables is not a map"),
    ] {
        let text = format!("variables: {variables}\nname: web\npool: '{pool}'");
        Folder::with(&[("a.yaml", &text)]).refuses(&[&["-f", "@"], args].concat(), words);
    }
}

#[test]
fn a_later_file_overlays_an_earlier_one() {
    let base = "name: web\ncount: 1\npool: p\ntask: {args: [a, b], env: {A: 1, B: 2}}";
    let overlay = "name: web\npool: ~\ntask: {args: [c], env: {B: ~, C: 1.10}}\n---\nname: cache";
    let folder = Folder::with(&[("a.yaml", base), ("b.yaml", overlay)]);
    let task = json!({"args": ["c"], "env": {"A": "1", "C": "1.10"}});
    assert_eq!(
        folder.document(&["-f", "@/a.yaml", "-f", "@/b.yaml"]).unwrap()["workloads"],
        json!([{"name": "web", "count": 1, "task": task}, {"name": "cache"}])
    );
    folder.refuses(&["-f", "@"], "web is already defined in");
}

#[test]
fn specs_become_workloads_steps_and_schedules() {
    let text = "app: shop\n---\nname: web\nafter: [migrate]\n---\n\
                name: migrate\noneOff: {retries: 1}\nafter: {db: started}\n---\n\
                name: dump\nschedule: {cron: '@daily'}\nsteps: []";
    let wanted = json!({
        "workloads": [{"name": "web"}],
        "steps": [{"retries": 1, "spec": {"name": "migrate"}}],
        "schedules": [{"name": "dump", "schedule": {"cron": "@daily"}, "steps": []}],
        "after": {"web": {"migrate": "healthy"}, "migrate": {"db": "started"}},
    });
    assert_eq!(Folder::with(&[("a.yaml", text)]).document(&["-f", "@"]).unwrap(), wanted);
    Folder::with(&[("a.yaml", "name: a\nsteps: []")]).refuses(&["-f", "@"], "needs a `schedule`");
    Folder::with(&[("a.yaml", "app: ${var.a}")]).refuses(&["-f", "@"], "without variables");
}

#[test]
fn a_folder_is_read_with_its_subfolders_and_nothing_is_skipped_silently() {
    let folder = Folder::with(&[
        ("specs/a.yaml", "name: a"),
        ("specs/deep/er/b.json", r#"{"name": "b"}"#),
        ("specs/.github/ci.yaml", "on: push"),
        ("empty/README.md", ""),
        ("other/package.json", r#"{"private": true}"#),
    ]);
    let specs = folder.0.path().join("specs");
    symlink(&specs, specs.join("deep/loop")).unwrap();
    let document = folder.document(&["-f", "@/specs"]).unwrap();
    assert_eq!(document["workloads"], json!([{"name": "a"}, {"name": "b"}]));
    symlink("gone", specs.join("deep/broken")).unwrap();
    folder.refuses(&["-f", "@/specs"], "cannot read");
    folder.refuses(&["-f", "@/empty"], "contain no .yaml");
    folder.refuses(&["-f", "@/other"], "the spec has no name");
    folder.refuses(&["-f", "@/none"], "cannot read");
}

#[test]
fn removals_are_listed_first() {
    let plan = json!({"members": [
        {"kind": "workload", "name": "shop-web", "change": "updated",
         "differences": [{"path": "/task/image", "before": "a:1", "after": "a:2"}, {"path": "/task/env/KEY", "after": "1"}],
         "plan": {"replace": ["shop-web-1", "shop-web-2"]}},
        {"kind": "workload", "name": "shop-db", "change": "unchanged"},
        {"kind": "volume", "name": "shop_cache", "change": "kept"},
        {"kind": "workload", "name": "shop-cache", "change": "removed"},
    ]});
    let detail = Detail::All(crate::commands::spec_diff::Disclosure::default());
    insta::assert_snapshot!(plan::render(&Plan::sample(plan), detail), @r"
    remove  workload/shop-cache
    keep    volume/shop_cache
    update  workload/shop-web
      /task/image: a:1 → a:2
      /task/env/KEY: - → (new, hidden)
      instances: 2 replace
    same    workload/shop-db
    ");
}

const COMPOSE: &str = "services: {web: {image: 'box:${SHOP_TEST_TAG}'}}";

#[test]
fn a_piped_compose_file_is_read_as_often_as_needed() {
    let folder = Folder::with(&[("my_shop/.env", "SHOP_TEST_TAG=7")]);
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(COMPOSE.as_bytes()).unwrap();
    drop(writer);

    let file = format!("--file=/dev/fd/{}", reader.as_raw_fd());
    let directory = format!("--project-directory={}/my_shop", folder.0.path().display());
    let flags = Line::parse_from(["up".to_owned(), file, directory]).flags;
    assert_eq!(flags.target().unwrap().name, "my-shop");
    assert_eq!(flags.convert().unwrap().document["workloads"][0]["task"]["image"], "box:7");
}

#[test]
fn a_parent_folder_names_the_app_but_never_moves_a_named_one_to_its_tenant() {
    let folder = Folder::with(&[
        ("shop/compose.yaml", COMPOSE),
        ("shop/palisade.yaml", "tenant: acme"),
        ("shop/src/deep/main.c", ""),
    ]);
    let target = |app: Option<&str>| {
        let flags = AppFlags { app: app.map(str::to_owned), ..AppFlags::default() };
        let files =
            Files::nearest(&folder.0.path().join("shop/src/deep"), &flags.options(), Rules::Own);
        let target = flags.require_in(&[], files, flags.options()).unwrap();
        (target.name, target.whose.tenant)
    };
    assert_eq!(target(None), ("shop".to_owned(), Some("acme".to_owned())));
    assert_eq!(target(Some("my_blog")), ("my-blog".to_owned(), None));
}

#[test]
fn the_app_of_a_parent_folder_yields_to_a_namesake_of_its_services() {
    let app = json!({"id": "a", "name": "web", "tenant": "acme", "members": [{"service": "web", "name": "web-web"}]});
    let app = AppRecord::sample(app);
    let is_namesake = |other: &Value| target::is_namesake(&app, &parse::<Identity>(other).unwrap());
    let yields =
        |name: &str, tenant: &str| is_namesake(&json!({"id": "b", "name": name, "tenant": tenant}));
    assert!(yields("web", "acme") && yields("web-web", ""));
    assert!(!yields("web-web", "acme") && !is_namesake(&app.json));
}

#[test]
fn a_file_of_variables_can_name_the_app_for_any_command() {
    let folder =
        Folder::with(&[("compose.yaml", COMPOSE), ("prod.env", "COMPOSE_PROJECT_NAME=prod")]);
    let path = |name: &str| folder.0.path().join(name);
    let flags =
        AppFlags { env_files: vec![path("prod.env").display().to_string()], ..AppFlags::default() };
    assert_eq!(flags.require(&[path("compose.yaml")]).unwrap().name, "prod");
}
