//! What is wrong with a bundle by itself. What is wrong with it among others is found when a node resolves.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Problems,
    id::{NAME_RULE, is_name},
    input::pointer_segment,
};
use serde_json::{Value, json};

use super::{
    render::Paths,
    spec::{Bundle, Scope},
    template::{expand_for_agent, expand_value},
};

const BYTES_MAX: usize = 128 * 1024;
const ENTRIES_MAX: usize = 100;
const COMMAND_BYTES_MAX: usize = 1024;
const PATH_BYTES_MAX: usize = 255;
const MESH_ONLY: &str = "needs `scope: mesh`";

/// Bytes of a setting's value, and of one contribution.
pub(crate) const VALUE_BYTES_MAX: usize = 4096;

fn check_name(problems: &mut Problems, at: String, name: &str) {
    if !is_name(name) {
        problems.add(at, format!("must be {NAME_RULE}"));
    }
}

fn check_command(problems: &mut Problems, at: String, command: &[String], bytes_max: usize) {
    if command.first().is_none_or(String::is_empty) {
        problems.add(at, "must name a program");
    } else if command.iter().any(|word| word.contains('\0')) {
        problems.add(at, "must not contain a zero byte");
    } else if json!(command).to_string().len() > bytes_max {
        problems.add(at, format!("must have at most {bytes_max} bytes; put a script into `files`"));
    }
}

fn is_variable(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn field(at: &str, group: &str, key: &str) -> String {
    format!("{at}/{group}/{}", pointer_segment(key))
}

impl Check for Bundle {
    fn check(&self, at: &str, problems: &mut Problems) {
        let bytes = json!(self).to_string().len();
        if bytes > BYTES_MAX {
            return problems.add(at, format!("has {bytes} bytes; the limit is {BYTES_MAX}"));
        }
        let counts = [
            ("provides", self.provisions().len()),
            ("requires", self.requirements().len()),
            ("settings", self.settings.len()),
            ("files", self.files.len()),
            ("instances", self.instances.len()),
        ];
        if let Some((group, _)) = counts.iter().find(|(_, count)| *count > ENTRIES_MAX) {
            let message = format!("must have at most {ENTRIES_MAX} entries");
            return problems.add(format!("{at}/{group}"), message);
        }
        check_name(problems, format!("{at}/name"), &self.name);
        self.check_provides(at, problems);
        self.check_requires(at, problems);
        self.check_values(at, problems);
        self.check_files(at, problems);
        self.check_programs(at, problems);
        self.check_references(at, problems);
    }
}

impl Bundle {
    fn check_provides(&self, at: &str, problems: &mut Problems) {
        let mut names = BTreeSet::new();
        for (position, one) in self.listed_provisions().enumerate() {
            let at = format!("{at}/provides/{position}");
            check_name(problems, at.clone(), &one.name);
            if one.scope == Scope::Node && (!one.ports.is_empty() || one.credentials.is_some()) {
                problems.add(at.clone(), format!("with ports or credentials, it {MESH_ONLY}"));
            }
            if one.ports.len() > 16 {
                problems.add(format!("{at}/ports"), "must have at most 16 entries");
            }
            for (name, number) in &one.ports {
                check_name(problems, field(&at, "ports", name), name);
                if *number == 0 {
                    problems.add(field(&at, "ports", name), "must be 1 to 65535");
                }
            }
            if let Some(commands) = &one.credentials {
                for (name, command) in [("issue", &commands.issue), ("revoke", &commands.revoke)] {
                    let at = field(&at, "credentials", name);
                    check_command(problems, at, command, COMMAND_BYTES_MAX);
                }
            }
            if !names.insert(one.name) {
                problems.add(at, "is listed twice");
            }
        }
        for name in self.receives.keys() {
            check_name(problems, field(at, "receives", name), name);
        }
    }

    fn check_requires(&self, at: &str, problems: &mut Problems) {
        let (mut names, mut variables) = (BTreeSet::new(), BTreeSet::new());
        for (position, one) in self.listed_requirements().enumerate() {
            let at = format!("{at}/requires/{position}");
            check_name(problems, at.clone(), &one.name);
            if one.scope == Scope::Node && (one.file.is_some() || one.credential.is_some()) {
                problems.add(at.clone(), format!("with a file or a credential, it {MESH_ONLY}"));
            }
            if let Some(variable) = one.credential {
                let is_taken = self.instances.values().any(|one| one.env.contains_key(&variable));
                if self.instances.is_empty() {
                    problems.add(format!("{at}/credential"), "needs an instance to deliver it to");
                } else if !is_variable(&variable) || is_taken || !variables.insert(variable) {
                    let message = "must be the name of an unused environment variable";
                    problems.add(format!("{at}/credential"), message);
                }
            }
            if !names.insert(one.name) {
                problems.add(at, "is listed twice");
            }
        }
    }

    fn check_values(&self, at: &str, problems: &mut Problems) {
        let too_large = format!("must have at most {VALUE_BYTES_MAX} bytes");
        for (name, values) in &self.contributes {
            check_name(problems, field(at, "contributes", name), name);
            if json!(values).to_string().len() > VALUE_BYTES_MAX {
                problems.add(field(at, "contributes", name), too_large.clone());
            }
        }
        for (name, value) in &self.settings {
            let at = field(at, "settings", name);
            check_name(problems, at.clone(), name);
            if value.is_array() || value.is_object() {
                problems.add(at, "must be a string, a number, a boolean or null");
            } else if value.to_string().len() > VALUE_BYTES_MAX {
                problems.add(at, too_large.clone());
            }
        }
    }

    fn check_files(&self, at: &str, problems: &mut Problems) {
        let mut all = Vec::new();
        for (path, file) in self.listed_files() {
            let at = field(at, "files", path);
            if file.mode_bits().is_none() {
                let message = "must be octal digits in quotes, up to \"0777\"";
                problems.add(format!("{at}/mode"), message);
            }
            all.push((at, path.clone()));
        }
        all.extend(
            self.receives.iter().map(|(name, to)| (field(at, "receives", name), to.clone())),
        );
        for (position, one) in self.listed_requirements().enumerate() {
            all.extend(one.file.map(|path| (format!("{at}/requires/{position}/file"), path)));
        }
        let mut paths = Paths::default();
        for (at, path) in all {
            let is_plain = |part: &str| !matches!(part, "" | "." | "..");
            if path.len() > PATH_BYTES_MAX
                || path.contains(char::is_control)
                || !path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_plain))
            {
                let rule = "bytes, without empty parts, \".\" and \"..\"";
                problems
                    .add(at, format!("must be an absolute path of up to {PATH_BYTES_MAX} {rule}"));
            } else if let Err((_, other)) = paths.claim(&self.name, &path) {
                problems.add(at, format!("collides with {other}"));
            }
        }
    }

    fn check_programs(&self, at: &str, problems: &mut Problems) {
        if let Some(reload) = &self.reload {
            check_command(problems, format!("{at}/reload/command"), &reload.command, BYTES_MAX);
        }
        for (name, program) in &self.instances {
            let at = field(at, "instances", name);
            check_name(problems, at.clone(), name);
            check_command(problems, format!("{at}/command"), &program.command, BYTES_MAX);
            for (name, value) in &program.env {
                if !is_variable(name) || value.contains('\0') {
                    let message = "needs a name of letters, digits and _, and no zero byte";
                    problems.add(field(&at, "env", name), message);
                }
            }
        }
    }

    fn check_references(&self, at: &str, problems: &mut Problems) {
        let requirements = self.requirements();
        let lookup = |reference: &str| {
            let (owner, rest) = reference.split_once('.').unwrap_or_default();
            let required = requirements.get(owner).filter(|one| one.scope == Scope::Mesh);
            let is_known = match (owner, required) {
                ("setting", _) => self.settings.contains_key(rest),
                ("node", _) => matches!(rest, "name" | "address"),
                (_, Some(one)) if rest == "user" => one.credential.is_some(),
                (_, Some(_)) => rest == "address" || rest.starts_with("port."),
                (_, None) => false,
            };
            is_known.then(String::new).ok_or_else(|| {
                format!(
                    "${{{reference}}} is not a declared setting, node.name, node.address, or the address, \
                     port.NAME or user of a mesh requirement"
                )
            })
        };
        let mut texts: Vec<(String, Value)> = vec![(format!("{at}/reload"), json!(self.reload))];
        texts.extend(self.listed_files().map(|(p, f)| (field(at, "files", p), f.content.into())));
        texts.extend(self.contributes.iter().map(|(n, v)| (field(at, "contributes", n), json!(v))));
        for (name, program) in &self.instances {
            texts.push((field(at, "instances", name), json!(program.command)));
            if let Some(message) =
                program.env.values().find_map(|text| expand_for_agent(text, &lookup).err())
            {
                problems.add(field(at, "instances", name), message);
            }
        }
        let secrets = self.secrets();
        for (_, place) in secrets.iter().filter(|(name, _)| !is_name(name)) {
            problems.add(format!("{at}{place}"), format!("a secret's name must be {NAME_RULE}"));
        }
        if secrets.len() > ENTRIES_MAX {
            problems.add(
                format!("{at}/instances"),
                format!("must refer to at most {ENTRIES_MAX} secrets"),
            );
        }
        for (at, value) in texts {
            if let Err(message) = expand_value(&value, &lookup) {
                problems.add(at, message);
            }
        }
    }
}
