//! Merges a checkout's variables and secrets with the deployed ones, so that a deploy has only its owner's changes.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{
    Bundle, File, Role,
    files_of_variables::{FileUse, Rank},
    kinds::Kind,
    whole_files::FileMerger,
};
use crate::{
    Finding, Options,
    checkout::{Checkout, Choice, Hashes, Seen, Side, Verdict},
    dotenv::{Statement, VariableText},
    variables::CLIENT_SETTINGS,
};

/// The group of the variables that come from the shell.
const SHELL: &str = "shell";

/// The result of [`Bundle::merge`].
#[derive(Default)]
pub struct Merged {
    /// The project to deploy. Where there is a conflict, it has the deployed input.
    pub bundle: Bundle,
    /// The inputs on which the user has yet to decide.
    pub conflicts: Vec<Finding>,
    /// The inputs that differ in the checkout, and stay as they are deployed.
    pub kept: BTreeSet<String>,
    /// The variables that keep the value of an earlier `--var`.
    pub repeated: BTreeSet<String>,
    /// Those of both from which the client would choose what to read and build.
    pub kept_for_client: BTreeSet<String>,
    /// What the checkout is to remember.
    pub seen: Seen,
}

impl Merged {
    pub(super) fn groups(&mut self, is_settled: bool) -> &mut Hashes {
        if is_settled { &mut self.seen.agreed } else { &mut self.seen.to_deploy }
    }

    /// Whose input to deploy. It notes a conflict if the user must choose.
    pub(super) fn choose(
        &mut self,
        choice: &Choice,
        name: &str,
        verdict: Verdict,
        why: &str,
    ) -> Side {
        choice.side(name, verdict).unwrap_or_else(|| {
            self.conflicts.push(Finding { path: name.to_owned(), message: why.to_owned() });
            Side::Deployed
        })
    }
}

struct Merger<'a> {
    local: &'a Bundle,
    deployed: &'a Bundle,
    checkout: &'a Checkout,
    options: &'a Options,
    /// The variables whose lines the owner has changed.
    edited: BTreeSet<String>,
    /// The variables that the shell has only from a line of the checkout's files.
    exported: BTreeSet<String>,
    merged: Merged,
}

/// A file of variables, in the checkout and in the cluster.
struct Versions<'a> {
    path: &'a str,
    group: String,
    used: FileUse,
    local: Vec<Statement>,
    deployed: Vec<Statement>,
    is_missing: bool,
    /// The deployed project does not read it, so a flag or a Compose file of this checkout asks for it by name.
    is_new: bool,
    /// Its lines are deployed as they are.
    is_accepted: bool,
}

fn text_of<'a>(lines: &'a [Statement], name: &str) -> Option<&'a VariableText> {
    lines.iter().rfind(|line| line.name == name).map(|line| &line.text)
}

impl Bundle {
    /// Merges it with the `deployed` project, and with the app's variables and secrets in `options`. A client that sends
    /// no `checkout` has no history.
    #[must_use]
    pub fn merge(
        &self,
        deployed: Option<&Self>,
        checkout: Option<&Checkout>,
        options: &Options,
    ) -> Merged {
        let deployed = deployed.cloned().map(Self::with_sent_texts);
        let mut merged = Merged { bundle: self.clone(), ..Merged::default() };
        if let Some(checkout) = checkout {
            let deployed = deployed.as_ref().unwrap_or(self);
            merged = FileMerger { local: self, deployed, checkout, merged }.run();
        }
        merged.bundle.clone().merge_values(merged, deployed.as_ref(), checkout, options)
    }

    /// Adds its variables and secrets to a merge of its other files.
    fn merge_values(
        &self,
        merged: Merged,
        deployed: Option<&Self>,
        checkout: Option<&Checkout>,
        options: &Options,
    ) -> Merged {
        // A variable that stays deployed can name other files than the checkout's does, so both conversions count.
        let own = self.convert(deployed, options);
        let mut theirs = deployed.map(|bundle| bundle.convert(None, options)).unwrap_or_default();
        theirs.variable_files.extend(own.variable_files);
        theirs.secret_files.extend(own.secret_files);

        let unknown = Checkout::default();
        let mut merger = Merger {
            local: self,
            deployed: deployed.unwrap_or(self),
            checkout: checkout.unwrap_or(&unknown),
            options,
            edited: BTreeSet::new(),
            exported: BTreeSet::new(),
            merged,
        };
        for (path, used) in theirs.variable_files {
            let is_new = deployed.is_none_or(|deployed| {
                checkout.is_some()
                    && deployed.file(Role::Variables, deployed.path_of(self, &path)).is_none()
            });
            if let Some(file) = merger.versions(&path, used, is_new) {
                merger.merge_file(&file);
            }
        }
        for (key, path) in &theirs.secret_files {
            merger.merge_secret(key, path);
        }
        // A client without a checkout could never take a variable of the shell back.
        if checkout.is_some() {
            merger.merge_flags();
            merger.merge_shell();
        }

        let mut merged = merger.merged;
        let for_client = own.client_variables.into_keys();
        let stays = |name: &String| merged.kept.contains(name) || merged.repeated.contains(name);
        merged.kept_for_client = for_client.filter(stays).collect();
        merged
    }
}

impl Merger<'_> {
    fn is_code(&self, path: &str) -> bool {
        self.local.kind_of(path, self.checkout) == Kind::Code
    }

    /// `None` if the checkout does not read the file, or cannot. The conversion refuses the latter.
    fn versions<'p>(&self, path: &'p str, used: FileUse, is_new: bool) -> Option<Versions<'p>> {
        let is_missing = match self.local.file(Role::Variables, path)? {
            File::Text(_) => false,
            File::Missing => true,
            _ => return None,
        };
        let deployed_path = self.deployed.path_of(self.local, path);
        let deployed = self.deployed.statements(deployed_path, &used).filter(|_| !is_new);
        Some(Versions {
            path,
            group: format!("variables {path}"),
            local: self.local.statements(path, &used)?,
            deployed: deployed.unwrap_or_default(),
            used,
            is_missing,
            is_new,
            is_accepted: !is_missing && (is_new || self.is_code(path)),
        })
    }

    fn merge_file(&mut self, file: &Versions) {
        let lines = file.local.iter().chain(&file.deployed);
        let names = BTreeSet::from_iter(lines.map(|line| line.name.as_str()));
        let verdicts =
            BTreeMap::from_iter(names.into_iter().map(|name| (name, self.compare(file, name))));
        let is_needed = file.is_missing && self.is_needed(file, &verdicts);

        // The variables whose deployed lines stay.
        let mut staying = BTreeSet::new();
        for (&name, &verdict) in &verdicts {
            let side = if is_needed && verdict == Verdict::Changed {
                let why = format!("is needed, and {} has been deleted here", file.path);
                self.choose(name, Verdict::BothChanged, &why)
            } else {
                self.decide(file, name, verdict)
            };
            if self.local.shell.get(name) == text_of(&file.local, name).map(|line| &line.text) {
                self.exported.insert(name.to_owned());
            }
            if side == Side::Deployed {
                self.drop_exported_copy(file, name);
            } else if verdict != Verdict::Same {
                self.edited.insert(name.to_owned());
            }
            self.apply_to_app_variable(file, name, verdict, side);
            if side == Side::Deployed && !file.is_missing {
                self.merged.kept.insert(name.to_owned());
            }
            if side == Side::Deployed && !file.is_accepted {
                staying.insert(name);
            }
        }

        // Unless something is deleted, the conversion takes the deployed file in place of a missing one.
        let is_as_sent =
            if file.is_missing { staying.len() == verdicts.len() } else { staying.is_empty() };
        if !is_as_sent {
            let has_changes = verdicts
                .iter()
                .any(|(name, verdict)| *verdict != Verdict::Same && !staying.contains(name));
            self.write(file, &staying, has_changes);
        }

        let memory = &self.checkout.memory;
        let hash =
            |line: &Statement| (line.name.clone(), memory.hash(&line.name, &line.text.bytes()));
        let is_settled = verdicts.values().all(|verdict| verdict.is_settled());
        self.merged
            .groups(is_settled)
            .insert(file.group.clone(), file.local.iter().map(hash).collect());
    }

    /// A shell that has loaded the file, as with `set -a; . ./.env`, must not deploy the line that is being left out.
    fn drop_exported_copy(&mut self, file: &Versions, name: &str) {
        let shell = &mut self.merged.bundle.shell;
        if shell.get(name) == text_of(&file.local, name).map(|line| &line.text) {
            shell.remove(name);
        }
    }

    /// Keeps the values of an earlier `--var`, until something gives the variable another.
    fn merge_flags(&mut self) {
        let bundle = &mut self.merged.bundle;
        for (name, value) in &self.deployed.variables {
            let is_in_shell = !self.exported.contains(name)
                && bundle
                    .shell
                    .get(name)
                    .is_some_and(|own| Some(own) != self.deployed.shell.get(name));
            let is_replaced = is_in_shell
                || bundle.variables.contains_key(name)
                || self.edited.contains(name)
                || self.deployed.changed_later.contains(name)
                || self.checkout.choice.named.contains(name);
            if !is_replaced && !CLIENT_SETTINGS.contains(&name.as_str()) {
                bundle.variables.insert(name.clone(), value.clone());
                self.merged.repeated.insert(name.clone());
            }
        }
    }

    /// Keeps what another checkout's shell has set, unless this one gives the variable a value of its own.
    fn merge_shell(&mut self) {
        let Checkout { memory, choice, .. } = self.checkout;
        let bundle = &mut self.merged.bundle;
        let hash =
            |(name, value): (&String, &String)| (name.clone(), memory.hash(name, value.as_bytes()));
        let hashes = bundle.shell.iter().map(hash).collect();

        for (name, value) in &self.deployed.shell {
            let has_other_value = bundle.shell.contains_key(name)
                || bundle.variables.contains_key(name)
                || self.edited.contains(name)
                || self.options.app_variables.contains_key(name);
            let is_taken_back = choice.use_local
                || choice.named.contains(name)
                || memory.compare(SHELL, name, Some(value.as_bytes()), None) == Verdict::Changed;
            if has_other_value || is_taken_back || CLIENT_SETTINGS.contains(&name.as_str()) {
                continue;
            }
            if bundle.offer_variable(name, value.clone()) {
                self.merged.kept.insert(name.clone());
            }
        }

        let is_settled = bundle.shell == self.deployed.shell;
        self.merged.groups(is_settled).insert(SHELL.to_owned(), hashes);
    }

    /// Replaces a file of which some deployed lines stay, also where a service mounts it.
    fn write(&mut self, file: &Versions, staying: &BTreeSet<&str>, has_changes: bool) {
        let bundle = &mut self.merged.bundle;
        let deployed = self.deployed.variables_text(self.deployed.path_of(self.local, file.path));
        match deployed.filter(|_| !has_changes) {
            Some(text) => bundle.set_variables_text(file.path, text.to_owned()),
            None => bundle.set_statements(file.path, &combined(file, staying)),
        }
    }

    /// The app's variable that services get in place of a line of the deployed file.
    fn app_variable(&self, file: &Versions, name: &str) -> Option<VariableText> {
        let text = self.options.app_variables.get(name)?.clone();
        let has_line = text_of(&file.deployed, name).is_some();
        let is_overridden = file.used.rank == Rank::Explicit
            && (file.is_new || (has_line && !self.deployed.changed_later.contains(name)));
        let is_template = self.options.app_templates.contains(name);
        (!is_overridden).then_some(VariableText { text, is_template })
    }

    fn compare(&self, file: &Versions, name: &str) -> Verdict {
        let local = text_of(&file.local, name);
        let line = text_of(&file.deployed, name);
        // Deleting a file removes only its own lines, because its values may have been imported for just that.
        let of_app = self.app_variable(file, name).filter(|_| !file.is_missing);
        let verdict = self.checkout.memory.compare(
            &file.group,
            name,
            of_app.as_ref().or(line).map(VariableText::bytes).as_deref(),
            local.map(VariableText::bytes).as_deref(),
        );

        match verdict {
            Verdict::Same => verdict,
            // What the checkout remembers is of a time when the app read this file, or existed.
            _ if file.is_new => Verdict::NoHistory,
            // A fresh clone has changed nothing, and neither has a checkout with the line that was last sent.
            Verdict::NoHistory if file.is_missing || local == line => Verdict::Untouched,
            _ => verdict,
        }
    }

    fn decide(&mut self, file: &Versions, name: &str, verdict: Verdict) -> Side {
        let choice = &self.checkout.choice;
        let has_app_variable = self.app_variable(file, name).is_some();
        if choice.named.contains(name) || (file.is_accepted && !has_app_variable) {
            return Side::Local;
        }

        let mut why = format!("in {} {}", file.path, verdict.reason());
        if verdict == Verdict::NoHistory && has_app_variable {
            // Accepting a file changes no precedence.
            let is_explicit = file.used.rank == Rank::Explicit;
            if file.is_accepted || choice.use_local {
                return if is_explicit { Side::Local } else { Side::Deployed };
            } else if !is_explicit {
                why +=
                    &format!("; to replace what `palisade env` has set, pass --use-local={name}");
            }
        }
        self.choose(name, verdict, &why)
    }

    fn choose(&mut self, name: &str, verdict: Verdict, why: &str) -> Side {
        self.merged.choose(&self.checkout.choice, name, verdict, why)
    }

    /// An edited line replaces what `palisade env` has set, and one that is not edited stays below it.
    fn apply_to_app_variable(&mut self, file: &Versions, name: &str, verdict: Verdict, side: Side) {
        if self.app_variable(file, name).is_none() {
            return;
        }
        let bundle = &mut self.merged.bundle;
        let is_given = bundle.variables.contains_key(name) || bundle.shell.contains_key(name);
        match side {
            Side::Local if verdict != Verdict::Same && !file.is_missing => {
                bundle.edits.insert(name.to_owned(), text_of(&file.local, name).cloned());
            }
            Side::Deployed if file.used.rank == Rank::Explicit && !is_given => {
                bundle.changed_later.insert(name.to_owned());
            }
            _ => {}
        }
    }

    /// Whether a deleted file is required, or takes a variable with it that has no default.
    fn is_needed(&self, file: &Versions, verdicts: &BTreeMap<&str, Verdict>) -> bool {
        let is_lost = |(name, verdict): &(&&str, &Verdict)| {
            **verdict == Verdict::Changed && !self.options.app_variables.contains_key(**name)
        };
        let lost = Vec::from_iter(verdicts.iter().filter(is_lost).map(|(name, _)| *name));
        if lost.is_empty() {
            return false;
        }

        let mut without = self.local.clone();
        without.set_statements(file.path, &[]);
        let unset = without.convert(Some(self.deployed), self.options).names_unset;
        file.used.is_required || lost.iter().any(|name| unset.contains(*name))
    }

    /// A missing file of a secret changes nothing, because a service cannot do without one.
    fn merge_secret(&mut self, key: &str, path: &str) {
        let Some(file) = self.local.file(Role::Secret, path) else { return };
        let Ok(crate::Entry::File { bytes: local, .. }) = super::replay::to_entry(file) else {
            return;
        };
        let group = format!("secret {key}");
        let deployed = self.options.deployed_secrets.iter().find(|secret| secret.name == key);
        let deployed = deployed.map(|secret| secret.value.as_slice());

        let memory = &self.checkout.memory;
        let verdict = memory.compare(&group, key, deployed, Some(&local));
        let hashes = BTreeMap::from([(key.to_owned(), memory.hash(key, &local))]);
        self.merged.groups(verdict.is_settled()).insert(group, hashes);

        if let Some(deployed) = deployed.filter(|_| !self.is_code(path))
            && self.choose(path, verdict, verdict.reason()) == Side::Deployed
        {
            self.merged.bundle.insert(Role::Secret, path, File::Base64(STANDARD.encode(deployed)));
            self.merged.kept.insert(path.to_owned());
        }
    }
}

/// The checkout's lines, with the deployed ones for the names in `staying`. A line can refer only to those above it, so
/// each deployed line follows the ones that it followed.
fn combined(file: &Versions, staying: &BTreeSet<&str>) -> Vec<Statement> {
    let mut lines = file.local.clone();
    lines.retain(|line| !staying.contains(line.name.as_str()));

    let mut next = 0;
    for line in &file.deployed {
        if staying.contains(line.name.as_str()) {
            lines.insert(next, line.clone());
            next += 1;
        } else if let Some(position) = lines.iter().position(|own| own.name == line.name) {
            next = next.max(position + 1);
        }
    }
    lines
}
