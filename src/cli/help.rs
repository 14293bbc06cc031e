//! The layout of `--help`: command groups, examples, and the global options shown only at the top level.

use std::fmt::Write as _;

use clap::{Arg, Command, error::ErrorKind};

/// The commands that `palisade --help` describes. It only names the groups of the rest.
const COMMON: &[&str] = &[
    "dev",
    "cluster install",
    "login",
    "up",
    "diff",
    "ps",
    "logs",
    "exec",
    "restart",
    "env",
    "down",
    "app",
    "compose",
    "volume",
    "secret",
    "node",
    "cluster",
    "why",
    "doctor",
    "ui",
];

/// The global options that `palisade --help` describes.
const COMMON_OPTIONS: &[&str] = &["output", "context"];

/// The top-level commands by task. A command that is not named here is listed under "Other commands".
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Deploy apps",
        &[
            "up", "diff", "ps", "logs", "exec", "cp", "restart", "stop", "start", "scale", "env",
            "down", "app", "compose",
        ],
    ),
    (
        "Run workloads",
        &[
            "dev",
            "workload",
            "run",
            "job",
            "schedule",
            "instance",
            "node",
            "top",
            "secret",
            "volume",
            "volume-store",
            "upload",
            "convert",
        ],
    ),
    (
        "Connect services and configure hosts",
        &[
            "network",
            "service",
            "ingress",
            "route",
            "host-config",
            "bundle",
            "bundle-plan",
            "pin",
            "unpin",
        ],
    ),
    (
        "Manage capacity",
        &[
            "pool",
            "reservation",
            "offer",
            "rebalance",
            "provider",
            "provider-pool",
            "machine",
            "usage",
        ],
    ),
    ("Install physical machines", &["metal", "signer", "disk-image", "profile", "provision"]),
    (
        "Inspect and troubleshoot",
        &["why", "ui", "mcp", "event", "history", "command", "doctor", "support", "telemetry"],
    ),
    (
        "Set up and operate a cluster",
        &[
            "init",
            "serve",
            "join-token",
            "join-allowlist",
            "agent",
            "fleet",
            "cluster",
            "pki",
            "subscription",
        ],
    ),
    (
        "Control access",
        &[
            "login",
            "logout",
            "identity-provider",
            "signin-rule",
            "auth",
            "api-token",
            "principal",
            "role",
            "binding",
            "tenant",
            "approval",
            "audit",
            "ssh-ca",
            "identity",
        ],
    ),
    ("Configure this client", &["context", "completion", "man", "version", "help"]),
    ("Other commands", &[]),
];

/// Example arguments by command. A command's help also shows the first example of each of its subcommands.
pub(super) const EXAMPLES: &[(&str, &[&str])] = &[
    (
        "up",
        &[
            "",
            "--no-deps web",
            "--app shop-pr-12 --expires 3d",
            "-f deploy/ --app shop-staging --var tag=3.2 --var-file staging.yaml",
        ],
    ),
    ("diff", &["", "-f deploy/ --exit-code"]),
    ("ps", &["", "--app shop -o wide"]),
    ("logs", &["-f", "web worker --tail 20"]),
    ("exec", &["web -- sh", "--app shop db -- psql -U postgres"]),
    ("restart", &["", "web worker"]),
    ("stop", &["", "--app shop worker"]),
    ("start", &["", "--app shop worker"]),
    ("down", &["", "--app shop-staging --volumes"]),
    ("scale", &["web=3 worker=2"]),
    ("env ls", &["--app shop"]),
    ("env set", &["LOG_LEVEL=debug"]),
    ("env unset", &["LOG_LEVEL"]),
    ("env import", &[".env"]),
    (
        "compose",
        &["up -d --build", "--context prod -f compose.prod.yaml run --rm web ./migrate", "config"],
    ),
    ("cp", &["web:/etc/nginx/nginx.conf .", "./fixtures/. db:/tmp"]),
    ("app run", &["web python manage.py migrate", "-e DEBUG=1 --entrypoint sh web"]),
    ("app lock", &["shop -m 'sale until Monday'"]),
    ("app show", &["shop"]),
    ("app rollback", &["shop", "shop --to 3", "shop --with-data"]),
    ("app snapshot", &["shop -m 'before the import'", "shop --backup"]),
    ("app snapshots", &["shop", "shop --hourly on"]),
    ("app restore", &["shop --to '2027-01-04 14:00'", "shop"]),
    ("volume cp", &["shop_media@s3f09a1c:/logo.png .", "./media shop_media:"]),
    ("login", &["--addr palisade.example.com:7401 --cacert ca.pem", "--device", "--jwt"]),
    ("logout", &[""]),
    (
        "identity-provider set",
        &[
            "corp --issuer https://id.example.com/realms/staff --client-id palisade",
            "gitlab --issuer https://gitlab.example.com --audience palisade-prod",
        ],
    ),
    (
        "signin-rule create",
        &["developers --provider corp --claim groups=shop-team --role operator --tenant shop"],
    ),
    ("dev", &["--detach"]),
    ("dev stop", &[""]),
    ("workload apply", &["-f web.yaml", "-f specs/ --dry-run", "-f compose.yaml"]),
    ("convert", &["-f compose.yaml"]),
    ("network enable", &["", "--range 10.80.0.0/16"]),
    ("network check", &[""]),
    ("service ls", &["--watch"]),
    ("service show", &["web"]),
    ("host-config apply", &["-f hosts.yaml"]),
    ("join-allowlist add", &["CZ2D1X0ABC --note rack-7"]),
    ("usage csv", &["--from 2026-11 --to 2026-11"]),
    ("bundle apply", &["-f board.yaml"]),
    ("bundle assign", &["board --label role=web --set title=Lobby"]),
    ("bundle-plan", &["web-1", "web-1 -f board.yaml", "--without db-1"]),
    ("pin", &["web-1 database db-1", "web-1 database workload/postgres"]),
    ("unpin", &["web-1 database"]),
    ("workload diff", &["-f web.yaml"]),
    ("workload ls", &["--watch", "--filter 'name ~ web' -o json"]),
    ("workload show", &["web"]),
    ("workload logs", &["web --follow --tail 20"]),
    ("workload scale", &["web 5"]),
    ("workload restart", &["web"]),
    ("workload rollback", &["web", "web --to 3"]),
    ("workload rm", &["web"]),
    ("instance ls", &["--workload web", "--node node-1 -o wide"]),
    ("instance restart", &["web-1", "--workload web --parallel 2"]),
    ("run", &["-- uname -a", "--image alpine:3 --memory 64MiB -- df -h", "-i -- sha256sum"]),
    ("job submit", &["-f pipeline.yaml"]),
    ("job ls", &["--active"]),
    ("node drain", &["node-1", "node-1 --deadline 10m --force"]),
    ("instance exec", &["-it web-1 -- sh", "db-1 -- cat config.ini"]),
    ("instance port-forward", &["web-1 8080:http", "db-1 5432 :9187"]),
    ("why", &["web", "web-1 --since 7d", "node-1 -o json"]),
    ("top", &["", "instances --workload web --sort cpu"]),
    ("provider apply", &["-f account.yaml"]),
    ("provider-pool apply", &["-f pool.yaml"]),
    ("machine create", &["db-1 --pool workers --flavor small"]),
    ("metal apply", &["-f machine.yaml"]),
    ("metal off", &["r7-01", "r7-01 --force"]),
    ("profile apply", &["-f profile.yaml"]),
    ("provision start", &["r7-01 --profile worker --erase-disk --timeout 30m"]),
    ("node ls", &["-o wide"]),
    ("node show", &["node-1"]),
    ("node set", &["node-1 --label zone=a", "node-1 --memory 4G --subtract"]),
    ("node ssh", &["node-1", "node-1 -- uptime"]),
    ("node cordon", &["node-1"]),
    ("fleet run", &["--selector rack=7 -- uptime", "--yes --max-failures 10% -- sh -c 'df -h /'"]),
    ("fleet reboot", &["--selector rack=7 --parallel 2"]),
    ("agent upgrade", &["--url https://files.example.com/palisade --sha256 9f86… --pause 5m"]),
    ("secret set", &["db-password --from-file password.txt"]),
    ("ui", &["", "--port 7480 --no-open"]),
    ("mcp", &["--project-directory ~/shop --api-token-file ~/.shop-assistant.token"]),
    ("event ls", &["--last 20"]),
    ("history workload", &["web"]),
    ("doctor", &["", "--production", "-o json"]),
    (
        "telemetry set",
        &["metrics --metrics-address 7490", "debug --selector rack=7 --log-level debug"],
    ),
    ("join-token create", &["--ttl 1h"]),
    ("cluster status", &[""]),
    (
        "cluster install",
        &[
            "--acme-email me@example.com --backups s3:https://HOST/BUCKET root@a",
            "root@a=10.0.0.1 root@b=10.0.0.2 root@c=10.0.0.3",
        ],
    ),
    ("cluster uninstall", &["root@203.0.113.1"]),
    ("cluster upgrade", &["", "--apply"]),
    ("cluster backup", &["cluster.backup"]),
    ("context use", &["dev"]),
];

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";
const GLOBAL_OPTIONS: &str =
    "Run `palisade help --all` for global options such as --output, --context and --timeout.";

/// Flags of `help`.
#[derive(Debug, clap::Args)]
pub(super) struct Help {
    /// The command to describe, such as `workload apply`
    #[arg(value_name = "COMMAND")]
    path: Vec<String>,
    /// List every command and global option, and the exit codes
    #[arg(long, conflicts_with = "path")]
    all: bool,
}

impl Help {
    /// The help, or a usage error. clap represents both as errors, and prints each to the right stream.
    pub(super) fn answer(self, root: Command) -> clap::Error {
        let (root, flag) =
            if self.all { (lay_out(root), "-h") } else { (shortened(root), "--help") };
        let words = self.path.iter().map(String::as_str);
        let line = std::iter::once("palisade").chain(words).chain([flag]);
        root.try_get_matches_from(line).err().unwrap_or_else(|| {
            let text = "that is not a command; `palisade help --all` lists the commands\n";
            clap::Error::raw(ErrorKind::InvalidSubcommand, text)
        })
    }
}

/// The same as [`lay_out`], with a top-level help that fits on a screen.
pub(super) fn shortened(root: Command) -> Command {
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let mut text = format!("{header}Common commands:{header:#}");
    let width = COMMON.iter().map(|path| path.len()).max().unwrap_or(0);
    for path in COMMON {
        let found = path.split(' ').try_fold(&root, |above, name| above.find_subcommand(name));
        if let Some(about) = found.and_then(Command::get_about) {
            let _ = write!(text, "\n  {literal}{path:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(text, "\n\n{header}More commands, in `palisade help --all`:{header:#}");
    let groups = GROUPS.iter().filter(|(_, names)| !names.is_empty());
    let titles: Vec<&str> = groups.map(|(title, _)| *title).collect();
    for row in titles.chunks(3) {
        let _ = write!(text, "\n  {}", row.join(" | "));
    }
    let _ = write!(text, "\n\n{header}Global options:{header:#}");
    for arg in root.get_arguments() {
        if let Some(long) = arg.get_long().filter(|long| COMMON_OPTIONS.contains(long)) {
            let about = arg.get_help().cloned().unwrap_or_default();
            let _ = write!(text, "\n  {literal}--{long:7}{literal:#}  {about}");
        }
    }
    let first = match cfg!(server) {
        true => "Start a cluster on this machine with `palisade dev`",
        false => "Sign in to a cluster with `palisade login`",
    };
    lay_out(root).before_help(text).help_template(format!(
        "{TEMPLATE}{first}, then deploy an app with `palisade up`.\n\
         Run `palisade help <COMMAND>` for a command's options and examples."
    ))
}

/// Lays out the help of the whole command tree. The tree accepts the same command lines as before.
pub(super) fn lay_out(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let template =
        format!("{TEMPLATE}{header}Global options:{header:#}\n{{options}}{{after-help}}");
    let listing = listing(&root);
    let globals = root.get_arguments().filter(|arg| arg.is_global_set());
    let hidden: Vec<Arg> = globals.map(|arg| arg.clone().hide(true)).collect();
    root.help_template(template).before_help(listing).mut_subcommands(|command| {
        // clap copies a global option only into subcommands that have no argument with its id.
        let is_new = |arg: &&Arg| command.get_arguments().all(|own| own.get_id() != arg.get_id());
        let hidden: Vec<Arg> = hidden.iter().filter(is_new).cloned().collect();
        with_footer(command.args(hidden), "")
    })
}

/// The visible top-level commands under their group headings.
fn listing(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let visible = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let width = visible().map(|command| command.get_name().len()).max().unwrap_or(0);
    let is_grouped = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    let groups = GROUPS.iter().map(|&(title, names)| {
        let named = names.iter().filter_map(|name| visible().find(|one| one.get_name() == *name));
        let rest = visible().filter(|one| names.is_empty() && !is_grouped(one.get_name()));
        let mut text = format!("{header}{title}:{header:#}");
        for command in named.chain(rest) {
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = write!(text, "\n  {literal}{name:width$}{literal:#}  {about}");
            // The plural, which most commands accept, is not worth the space.
            for alias in
                command.get_visible_aliases().filter(|one| one.strip_suffix('s') != Some(name))
            {
                let _ = write!(text, " [alias: {alias}]");
            }
        }
        text
    });
    groups.collect::<Vec<_>>().join("\n\n")
}

/// Ends the help of a command, and of its subcommands, with examples and a pointer to the global options.
fn with_footer(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name()).trim_start().to_owned();
    let mut examples = String::new();
    for (name, all) in EXAMPLES {
        let count = match name.strip_prefix(&path) {
            Some("") => all.len(),
            Some(rest) if rest.starts_with(' ') => 1,
            _ => 0,
        };
        for args in all.iter().take(count) {
            examples.push_str(format!("\n  palisade {name} {args}").trim_end());
        }
    }
    let header = command.get_styles().get_header();
    let own = command.get_after_help().map(|text| text.ansi().to_string());
    let examples = (!examples.is_empty()).then(|| format!("{header}Examples:{header:#}{examples}"));
    let footer: Vec<String> =
        own.into_iter().chain(examples).chain([GLOBAL_OPTIONS.into()]).collect();
    command.after_help(footer.join("\n\n")).mut_subcommands(|below| with_footer(below, &path))
}
