//! No decision reads our own English. Only `released` and `stored` modules parse it, for the last release and stored rows.

use super::*;

/// The code that comes before a text which is searched for or compared.
const SEARCHES: [&str; 11] = [
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
    ".rsplit_once(",
    ".split(",
    ".trim_start_matches(",
    " == ",
    " != ",
];

/// Fields that hold text for people. Comparing one even with a single word is a search.
const PROSE_FIELDS: [&str; 5] = [".reason", ".reason_text", ".message", ".detail", ".problem"];

/// The files that may search for words, how often, and whose words those are.
const ALLOWED: &[(&str, usize, &str)] = &[
    // The output of other programs, and standard formats.
    ("agent/src/driver/docker/api.rs", 1, "Docker"),
    ("agent/src/driver/docker/connection.rs", 1, "Docker"),
    ("agent/src/driver/docker/start.rs", 1, "Docker"),
    ("agent/src/features/network/firewall.rs", 7, "nft"),
    ("agent/src/features/network/iptables.rs", 4, "iptables"),
    ("agent/src/features/telemetry/collect.rs", 1, "Prometheus"),
    ("agent/src/features/volumes/locks.rs", 5, "restic"),
    ("agent/src/features/volumes/restic.rs", 6, "restic"),
    ("agent/src/health/http.rs", 1, "HTTP"),
    ("agent/src/inventory.rs", 2, "Linux"),
    ("agent/src/storage/pools/extents.rs", 1, "btrfs"),
    ("agent/src/storage/pools/mod.rs", 2, "btrfs"),
    ("agent/src/storage/pools/subvolumes.rs", 1, "btrfs"),
    ("api/client/src/ssh/proxy.rs", 1, "HTTP"),
    ("api/console/src/proxy.rs", 1, "HTTP"),
    ("api/server/src/envelope/settings.rs", 1, "a client that copies a response"),
    ("api/site/src/image.rs", 1, "PEM"),
    ("cli/src/commands/app/images/docker_login.rs", 1, "Docker"),
    ("cli/src/commands/support.rs", 1, "PEM"),
    ("libraries/document/src/json.rs", 1, "serde"),
    ("libraries/https/src/proxy.rs", 4, "hyper"),
    ("libraries/metrics/src/process.rs", 1, "Linux"),
    ("modules/apps/src/preview/shared_values.rs", 2, "PEM and shells"),
    ("modules/events/src/http/smtp.rs", 2, "SMTP"),
    ("modules/metal/src/spec.rs", 2, "PEM"),
    ("modules/telemetry/src/logs.rs", 1, "PEM"),
    ("providers/hetzner/src/robot.rs", 1, "Hetzner"),
    ("providers/proxmox/src/api.rs", 5, "Proxmox"),
    ("providers/proxmox/src/create.rs", 2, "Proxmox"),
    ("raft/src/history/sled_kv.rs", 1, "sled"),
    ("src/cli/cluster/install/ssh.rs", 1, "OpenSSH"),
    ("src/cli/hello.rs", 1, "HTTP"),
    ("src/replica/shared.rs", 1, "PEM"),
    ("state/src/table.rs", 1, "serde"),
    // Our released formats, whose keywords are not prose.
    ("agent/src/features/volumes/check.rs", 1, "the file that it has just written"),
    ("api/contract/src/events/wording.rs", 1, "the name of a principal"),
    ("api/contract/src/removal.rs", 1, "the kind of a resource"),
    ("cli/src/commands/app/logs/reader.rs", 1, "the mark of a gap in a log"),
    ("cli/src/commands/logs/search.rs", 1, "the mark of a gap in a log"),
    ("modules/audit/src/statement.rs", 1, "a signed statement"),
    ("src/replica/pki_files.rs", 1, "the header of next.pem"),
    // These only adjust a text for display.
    ("cli/src/commands/app/up/take_over.rs", 1, "a note that a take-over makes untrue"),
    ("cli/src/commands/instance.rs", 1, "a remark that `doctor` reports instead"),
    ("cli/src/hints.rs", 1, "a command, to add --tenant"),
    ("modules/history/src/timeline/fold.rs", 1, "a verb, for its plural"),
    ("scheduler/src/placement/failures.rs", 4, "the reasons of the closed type Misfit"),
    // Our text inside a library's error, which carries nothing but text.
    ("api/server/src/json.rs", 2, "serde"),
    ("modules/metal/src/redfish.rs", 2, "rustls"),
];

/// Whether a text has a space next to a letter, unlike a code, a name or a separator.
fn has_words(text: &str) -> bool {
    let is_gap = |pair: &[u8]| pair.contains(&b' ') && pair.iter().any(u8::is_ascii_alphabetic);
    text.as_bytes().windows(2).any(is_gap)
}

/// The string constants that some code declares after `keyword`, and whether each has words.
fn constants<'a>(code: &'a str, keyword: &'a str) -> impl Iterator<Item = (&'a str, bool)> {
    code.split(keyword).skip(1).filter_map(|rest| {
        let (name, value) = rest.split_once(':')?;
        let value = value.strip_prefix(" &str =")?.trim_start().strip_prefix('"')?;
        Some((name, has_words(value.split('"').next()?)))
    })
}

/// The words that some code searches for. `phrases` has the names of all exported constants with words.
fn searched_words<'a>(code: &'a str, phrases: &BTreeSet<&str>) -> Vec<&'a str> {
    let mut found = Vec::new();
    for (at, search) in SEARCHES.iter().flat_map(|search| code.match_indices(search)) {
        let mut argument = &code[at + search.len()..];
        for wrapper in ["Some(", "&", "[", "format!("] {
            argument = argument.trim_start().trim_start_matches(wrapper);
        }

        if let Some(literal) = argument.trim_start().strip_prefix('"') {
            let text = literal.split('"').next().unwrap();
            let is_prose_field = search.ends_with("= ")
                && PROSE_FIELDS.iter().any(|field| code[..at].ends_with(field))
                && text.starts_with(char::is_lowercase);
            if has_words(text) || is_prose_field {
                found.push(text);
            }
        } else {
            let path = argument.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
            let name = path.take(1).flat_map(|path| path.rsplit("::")).next().unwrap();
            // A constant of the file itself hides one of the same name elsewhere.
            let own = constants(code, "const ").find(|(own, _)| *own == name);
            if own.map_or(phrases.contains(name), |(_, has_words)| has_words) {
                found.push(name);
            }
        }
    }

    // The patterns of a `match`.
    let patterns = code.match_indices("\" =>").filter_map(|(at, _)| code[..at].rsplit('"').next());
    found.extend(patterns.filter(|text| has_words(text)));
    found
}

#[test]
fn each_way_to_search_for_words_is_noticed() {
    let code = r#"
        reason.strip_prefix("rollback to "); text.starts_with(&format!("{name} is pinned"));
        error.detail == nodes::REMOVED; row.reason != "scale"; match noun { "unfinished job" => {} }
        key.starts_with("workload/"); row.reason == "SOLD_OUT"; id.starts_with(PREFIX);
    "#;
    assert_eq!(
        searched_words(code, &BTreeSet::from(["REMOVED"])),
        ["{name} is pinned", "rollback to ", "REMOVED", "scale", "unfinished job"]
    );
}

#[test]
fn only_released_modules_parse_our_own_text() {
    let mut files = Vec::new();
    for package in packages() {
        let dir = Path::new(package["manifest_path"].as_str().unwrap()).with_file_name("src");
        for file in sources(&dir) {
            let path = file.strip_prefix(root()).unwrap().to_str().unwrap();
            let is_for_tests = ["chaos/", "tests", "testing", "emulator"];
            if !is_for_tests.iter().any(|part| path.contains(part)) {
                files.push((path.to_owned(), product_code(&file)));
            }
        }
    }
    let all = files
        .iter()
        .flat_map(|(_, code)| constants(code, "pub const ").chain(constants(code, ") const ")));
    let phrases = all.filter(|(_, has_words)| *has_words).map(|(name, _)| name).collect();

    let gone = ALLOWED.iter().filter(|(file, ..)| files.iter().all(|(path, _)| path != file));
    let mut problems = Vec::from_iter(gone.map(|(file, ..)| format!("{file} does not exist")));
    let may_parse = |path: &str| path.contains("/released") || path.contains("/stored");
    for (path, code) in files.iter().filter(|(path, _)| !may_parse(path)) {
        // Its text may name a volume, a host path or an image's data, so only the file that writes it may spell it.
        if code.contains("Blocker::Volume(")
            && !path.starts_with("modules/workloads/src/plan/moves")
        {
            problems.push(format!("{path} looks into a `Blocker::Volume`"));
        }

        let words = searched_words(code, &phrases);
        let allowed = ALLOWED.iter().find(|(file, ..)| file == path).map_or(0, |entry| entry.1);
        if words.len() != allowed {
            problems.push(format!("{path} searches for {words:?}, and is allowed {allowed}"));
        }
    }
    assert!(
        problems.is_empty(),
        "decide by a code or a type, or list another program's text in ALLOWED:\n{}",
        problems.join("\n")
    );
}
