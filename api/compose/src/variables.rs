//! Interpolation of `$NAME` and `${NAME:-default}`, from the environment and `.env`.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use palisade_document::{OVERRIDE_TAG, RESET_TAG};
use serde_json::Value;

use crate::{
    Host, Options,
    bundle::{FileUse, Rank, key_of},
    dotenv, extension,
    marks::{self, Purpose},
    node::{Node, Report, join},
    paths, version1,
};

const DEPTH_MAX: usize = 16;
/// Bytes that all variables and files of variables together may insert.
const INSERTED_MAX: usize = 16 << 20;
pub(crate) const CLIENT_SETTINGS: [&str; 3] =
    ["COMPOSE_FILE", "COMPOSE_PROFILES", "DOCKER_DEFAULT_PLATFORM"];
const HAS_NUL: &str = "must not contain a NUL byte";

pub(crate) type Values = BTreeMap<String, String>;
/// Finds the end of what follows `${`.
type FindBrace = fn(&str) -> Option<usize>;

/// Which values of a file are expanded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interpolation {
    /// Other tools' top-level `x-` keys count only where an alias uses them.
    Used,
    All,
    Off,
}

/// What a conversion finds out about variables, even if it fails.
#[derive(Default)]
pub(crate) struct Uses {
    /// The values that decide what the client reads and builds. `None` if included projects disagree.
    pub of_client: BTreeMap<String, Option<String>>,
    /// By path, how the files of variables are read.
    pub files: BTreeMap<String, FileUse>,
    /// The path of each secret's file, by the secret's name without the app's.
    pub secret_files: Values,
    /// The variables that are used without a value or a default.
    pub unset: BTreeSet<String>,
    /// The names in files of variables for which the app has another value.
    pub shadowed: BTreeSet<String>,
    /// The app's variables that something has asked for.
    pub of_app: BTreeSet<String>,
    /// For each of the app's variables, the values that files have for it, by path.
    pub replaced: BTreeMap<String, Values>,
}

impl Uses {
    /// See [`crate::Conversion::names_disputed`].
    pub(crate) fn disputed(&self, options: &Options) -> BTreeMap<String, String> {
        let mut disputed = BTreeMap::new();
        for (name, files) in &self.replaced {
            let files_agree = files.values().min() == files.values().max();
            let own = options.app_variables.get(name);
            // The app's variables take the place of `.env`, and those of a copy that of all of its original's files.
            let is_lost = |(file, value): &(&String, &String)| {
                Some(*value) != own && !(files_agree && (*file == ".env" || options.is_copy))
            };
            if let Some((file, _)) = files.iter().rfind(is_lost) {
                disputed.insert(name.clone(), file.clone());
            }
        }
        disputed
    }
}

#[derive(Clone)]
pub(crate) struct Variables<'a> {
    pub host: &'a dyn Host,
    pub report: &'a Report,
    /// The project's name, once it is known.
    pub project: String,
    /// See [`Options::is_version1`].
    pub is_version1: bool,
    /// See [`Options::unsets_variables`].
    pub can_unset: bool,
    pub interpolation: Interpolation,
    /// Whether a required variable may be missing, because the cluster can have it.
    pub tolerates_unset: bool,
    /// Whether only `dotenv` counts.
    is_isolated: bool,
    pub options: &'a Options,
    pub uses: Rc<RefCell<Uses>>,
    /// Whether the place that is being expanded is one of [`Purpose::Client`].
    is_for_client: Cell<bool>,
    /// Those of `--env-file`. `None` while it is being read.
    explicit: Option<Values>,
    /// Those of all files, with their [`marks`].
    dotenv: Values,
    /// What included projects pass to their secrets and configs, by the path of the definition.
    included: Rc<RefCell<BTreeMap<String, Values>>>,
    inserted: Rc<Cell<usize>>,
    uses_working_directory: Rc<Cell<bool>>,
}

impl<'a> Variables<'a> {
    pub fn new(host: &'a dyn Host, report: &'a Report, options: &'a Options) -> Self {
        let mut variables = Self {
            host,
            report,
            project: String::new(),
            is_version1: options.is_version1,
            can_unset: options.unsets_variables,
            interpolation: Interpolation::Used,
            tolerates_unset: false,
            is_isolated: false,
            options,
            uses: Rc::default(),
            is_for_client: Cell::new(false),
            explicit: Some(Values::new()),
            dotenv: Values::new(),
            included: Rc::default(),
            inserted: Rc::default(),
            uses_working_directory: Rc::default(),
        };
        if !options.env_files.is_empty() {
            return variables.with_explicit_files(&options.env_files);
        } else if options.is_version1 {
            return variables.with_files(&[], ".env");
        }
        let listed = variables.get("COMPOSE_ENV_FILES").unwrap_or_default();
        let listed = listed.split(',').filter(|file| !file.is_empty());
        let listed: Vec<String> = listed.map(|file| host.in_working_directory(file)).collect();
        if !listed.is_empty() {
            return variables.with_explicit_files(&listed);
        } else if variables.is_dotenv_disabled() {
            return variables;
        }
        if let Some(directory) = &options.listed_in {
            variables =
                variables.with_files(&[], &host.in_working_directory(&format!("{directory}/.env")));
        }
        variables = variables.with_files(&[], ".env");
        // A `.env` that disables itself still configures Compose.
        if variables.is_dotenv_disabled() {
            variables.dotenv.retain(|name, _| name.starts_with("COMPOSE_"));
        }
        variables
    }

    fn with_explicit_files(self, files: &[String]) -> Self {
        let read = Self { explicit: None, ..self }.with_files(files, ".env");
        Self { explicit: Some(read.dotenv.clone()), ..read }
    }

    fn is_dotenv_disabled(&self) -> bool {
        self.is_on("COMPOSE_DISABLE_ENV_FILE").unwrap_or_else(|| {
            self.report.refuse("COMPOSE_DISABLE_ENV_FILE", "must be true or false");
            false
        })
    }

    /// A setting of Compose. `None` if it is not a boolean.
    pub fn is_on(&self, setting: &str) -> Option<bool> {
        match self.get(setting).unwrap_or_default().to_ascii_lowercase().as_str() {
            "1" | "t" | "true" => Some(true),
            "" | "0" | "f" | "false" => Some(false),
            _ => None,
        }
    }

    /// What an `env_file` sees: these variables, and then the service's `environment`.
    pub fn or(&self, environment: &Values) -> Self {
        let mut all = self.clone();
        for (name, value) in environment.iter().filter(|_| !self.is_version1) {
            all.dotenv.entry(name.clone()).or_insert_with(|| value.clone());
        }
        all
    }

    /// What a `label_file` sees: only the labels of the files before it.
    pub fn only(&self, labels: &Values) -> Self {
        if self.is_version1 {
            return self.clone();
        }
        Self { is_isolated: true, dotenv: labels.clone(), ..self.clone() }
    }

    /// An `env_file`, or after [`Self::only`] a `label_file`, whose content is no secret.
    pub(crate) fn read_file(&self, path: &str) -> Result<Option<String>, String> {
        if self.is_isolated { self.host.text(path) } else { self.host.variables_file(path) }
    }

    /// Adds the variables of `files` that have no value yet. Without files, those of `optional` if it exists.
    pub(crate) fn with_files(&self, files: &[String], optional: &str) -> Self {
        let mut values = Values::new();
        for file in files.iter().map(String::as_str).chain(files.is_empty().then_some(optional)) {
            let rank = if self.explicit.is_none() { Rank::Explicit } else { Rank::Project };
            self.note_use(file, |used| {
                used.rank = used.rank.max(rank);
                used.is_required |= !files.is_empty();
            });
            match self.charge(0).and_then(|()| self.host.variables_file(file)) {
                Ok(Some(text)) => match self.charge(text.len()) {
                    Ok(()) => dotenv::read(file, &text, self, &mut values),
                    Err(why) => self.report.refuse(file, why),
                },
                Ok(None) if files.is_empty() => {}
                Ok(None) => self.report.refuse(file, "there is no such file of variables"),
                Err(why) => self.report.refuse(file, why),
            }
        }
        if self.explicit.is_some() {
            self.note_file(optional, &values);
        }
        values.extend(self.dotenv.clone());
        Self { dotenv: values, ..self.clone() }
    }

    /// Notes the values of a file that ranks below the app's variables.
    pub(crate) fn note_file(&self, file: &str, values: &Values) {
        for (name, value) in values {
            if self.options.app_variables.get(name).is_some_and(|own| *own != marks::plain(value)) {
                self.uses.borrow_mut().shadowed.insert(name.clone());
            }
        }
        self.note_shared(file, values);
    }

    /// Notes how a file of variables is read. A file of labels is none.
    pub(crate) fn note_use(&self, file: &str, change: impl FnOnce(&mut FileUse)) {
        if !self.is_isolated {
            change(self.uses.borrow_mut().files.entry(key_of(file)).or_default());
        }
    }

    /// Notes a line of a file, and whether one of the app's variables takes its place.
    pub(crate) fn note_value(&self, file: &str, name: &str, value: &str) {
        self.note_use(file, |used| _ = used.values.insert(name.to_owned(), marks::plain(value)));
        // Labels are no variables, and `--env-file` wins over the app's.
        if self.is_isolated || self.explicit.is_none() {
            return;
        }
        if self.options.app_variables.contains_key(name) {
            let file = paths::clean(file).trim_start_matches("./").to_owned();
            let mut uses = self.uses.borrow_mut();
            uses.replaced.entry(name.to_owned()).or_default().insert(file, marks::plain(value));
        }
    }

    /// Tells the user of a preview or a staging copy which values it takes from a file that the original reads too.
    fn note_shared(&self, file: &str, values: &Values) {
        let is_shared = |name: &&str| {
            !name.starts_with("COMPOSE_")
                && !self.options.app_variables.contains_key(*name)
                && self.of_command_line(name).is_none()
        };
        let names = Vec::from_iter(values.keys().map(String::as_str).filter(is_shared));
        if self.options.is_copy && !names.is_empty() {
            let message = format!(
                "this copy gets the same values as the original, unless --env-file or `palisade env set` replaces them: {}",
                names.join(", ")
            );
            self.report.warn(paths::clean(file).trim_start_matches("./"), message);
        }
    }

    /// The value from `--var` or `--env-file`.
    pub(crate) fn of_command_line(&self, name: &str) -> Option<String> {
        self.options.variables.get(name).or_else(|| self.explicit.as_ref()?.get(name)).cloned()
    }

    /// A value that wins over the app's, and where it comes from.
    pub(crate) fn overriding(&self, name: &str, so_far: &Values) -> Option<(&'static str, String)> {
        if self.options.changed_later.contains(name)
            && self.options.app_variables.contains_key(name)
        {
            None
        } else if let Some(value) = self.options.variables.get(name) {
            Some(("--var", self.checked(name, value)))
        } else if let Some(value) = self.host.variable(name) {
            Some(("the shell", self.checked(name, &value)))
        } else {
            Some(("--env-file", self.explicit.as_ref().unwrap_or(so_far).get(name)?.clone()))
        }
    }

    fn checked(&self, name: &str, value: &str) -> String {
        if marks::is_marked(value) {
            self.report.refuse(name, HAS_NUL);
        }
        marks::plain(value)
    }

    /// A value with its [`marks`]. `so_far` has what the file that is being read has set.
    fn find(&self, name: &str, so_far: &Values) -> Option<String> {
        let of_files = || self.dotenv.get(name).or(so_far.get(name)).cloned();
        if self.is_isolated {
            return of_files();
        } else if name == "COMPOSE_PROJECT_NAME" && !self.project.is_empty() {
            return Some(self.project.clone());
        } else if name == "PWD" {
            self.uses_working_directory.set(true);
        }

        let overriding = self.overriding(name, so_far).map(|(_, value)| value);
        let value = match self.options.app_variables.get(name) {
            Some(own) => {
                self.uses.borrow_mut().of_app.insert(name.to_owned());
                marks::marked(overriding.unwrap_or_else(|| own.clone()))
            }
            None => overriding.or_else(of_files)?,
        };
        if self.is_for_client.get() || CLIENT_SETTINGS.contains(&name) {
            self.note_for_client(name, &marks::plain(&value));
        }
        Some(value)
    }

    /// A variable's value as it goes into an environment.
    pub(crate) fn hidden(&self, value: String) -> String {
        if self.options.hides_all_variables { marks::marked(value) } else { value }
    }

    pub(crate) fn note_for_client(&self, name: &str, value: &str) {
        let mut uses = self.uses.borrow_mut();
        let known = uses.of_client.entry(name.to_owned()).or_insert_with(|| Some(value.to_owned()));
        known.take_if(|known| known != value);
    }

    pub fn get(&self, name: &str) -> Option<String> {
        self.find(name, &Values::new()).as_deref().map(marks::plain)
    }

    /// The values of the variables that the command line and the files of variables set, and the project's name.
    pub fn listed(&self) -> Values {
        let names = self.options.variables.keys().chain(self.dotenv.keys()).map(String::as_str);
        let names = names.chain(["COMPOSE_PROJECT_NAME"]);
        names.filter_map(|name| Some((name.to_owned(), self.get(name)?))).collect()
    }

    /// Keeps a variable of an included project for the secret or config that is defined at `path`.
    pub(crate) fn keep_for(&self, path: String, name: &str) {
        if let Some(value) = self.pass(&path, name) {
            self.included.borrow_mut().entry(path).or_default().insert(name.to_owned(), value);
        }
    }

    /// A variable as the definition of a secret or a config sees it.
    pub(crate) fn get_for(&self, definition: &Node, name: &str) -> Option<String> {
        let included = self.included.borrow();
        self.get(name).or_else(|| included.get(&definition.path)?.get(name).cloned())
    }

    /// `$PWD`, if the files use it. A path in it is then one of the user's machine.
    pub(crate) fn working_directory(&self) -> Option<String> {
        let directory = self.uses_working_directory.get().then(|| self.get("PWD"))??;
        Some(paths::clean(&directory)).filter(|path| path.starts_with('/'))
    }

    /// Counts bytes that are about to be inserted from a variable or a file.
    pub fn charge(&self, bytes: usize) -> Result<(), String> {
        self.inserted.set(self.inserted.get() + bytes);
        if self.inserted.get() > INSERTED_MAX {
            return Err(format!(
                "variables and files expand to more than {} MiB",
                INSERTED_MAX >> 20
            ));
        }
        Ok(())
    }

    /// The value of a variable that is passed on by its name alone.
    pub fn pass(&self, path: &str, name: &str) -> Option<String> {
        self.pass_marked(path, name).as_deref().map(marks::plain)
    }

    /// As [`Self::pass`], for a file of variables.
    pub(crate) fn pass_marked(&self, path: &str, name: &str) -> Option<String> {
        let value = self.find(name, &Values::new())?;
        let charged = self.charge(value.len()).map_err(|why| self.report.refuse(path, why));
        Some(charged.map(|()| value).unwrap_or_default())
    }

    /// As [`Self::pass`], for a name without a value in `environment`.
    pub(crate) fn pass_hidden(&self, path: &str, name: &str) -> Option<String> {
        self.pass_marked(path, name).map(|value| self.hidden(value))
    }

    /// Reports a variable that is used but not set.
    pub fn unset(&self, path: &str, name: &str, effect: &str) {
        if self.is_isolated {
            self.report.warn(
                path,
                format!("{name} is empty: a label file sees no variables; use `labels`"),
            );
        } else if self.host.has_variables() {
            self.report.warn(path, format!("{name} is not set, {effect}"));
        } else {
            self.report.refuse(path, format!("{name} cannot be set here; write its value"));
        }
    }

    /// Expands every value. Findings start with `origin`.
    pub(crate) fn interpolate(&self, origin: &str, document: &mut Value) {
        for (key, value) in document.as_object_mut().into_iter().flatten() {
            let is_expanded = match self.interpolation {
                Interpolation::Used => !key.starts_with("x-") || key == extension::KEY,
                Interpolation::All => true,
                Interpolation::Off => false,
            };
            if is_expanded {
                self.walk(&format!("{origin}{}", join("", key)), &[key], value);
            }
        }
    }

    /// `keys` are those of `path`, without positions and tags.
    fn walk(&self, path: &str, keys: &[&str], value: &mut Value) {
        match value {
            Value::String(text) => {
                let purpose = Purpose::of(keys);
                let inserted_before = self.inserted.get();
                self.is_for_client.set(purpose == Purpose::Client);
                *text = self.expand(path, text, &Values::new());
                self.is_for_client.set(false);

                if purpose != Purpose::Environment {
                    *text = marks::plain(text);
                } else if self.inserted.get() > inserted_before && !marks::is_bare_name(keys, text)
                {
                    *text = self.hidden(std::mem::take(text));
                }
            }
            Value::Array(items) => {
                for (position, item) in items.iter_mut().enumerate() {
                    self.walk(&format!("{path}[{position}]"), keys, item);
                }
            }
            Value::Object(map) => {
                for (key, value) in map {
                    let mut keys = keys.to_vec();
                    if key != OVERRIDE_TAG && key != RESET_TAG {
                        keys.push(key);
                    }
                    self.walk(&join(path, key), &keys, value);
                }
            }
            _ => {}
        }
    }

    /// Expands one text, and keeps its [`marks`]. `fallback` has the variables that an env file has set so far.
    pub fn expand(&self, path: &str, text: &str, fallback: &Values) -> String {
        let text = &self.checked(path, text);
        let with = |brace: FindBrace| self.substitute(path, text, (fallback, brace), 0);
        // Compose rejects some balanced braces, as in `${A:-{}} ${B}`.
        let current = if self.is_version1 { None } else { with(closing_brace).ok() };
        let expanded = current.map_or_else(|| with(version1::closing_brace), Ok);
        expanded.map_err(|why| self.report.refuse(path, why)).unwrap_or_default()
    }

    fn substitute(
        &self,
        path: &str,
        mut rest: &str,
        (fallback, brace): (&Values, FindBrace),
        depth: usize,
    ) -> Result<String, String> {
        let invalid = || "has an invalid ${…}; write $$ for a dollar sign".to_owned();
        if depth > DEPTH_MAX {
            return Err(format!("has variables nested deeper than {DEPTH_MAX} levels"));
        }
        let mut out = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            out.push_str(before);
            let (name, modifier);
            if let Some(inner) = after.strip_prefix('{') {
                let end = brace(inner).ok_or_else(invalid)?;
                (name, modifier) = split_name(&inner[..end]);
                rest = &inner[end + 1..];
                if name.is_empty() {
                    return Err(invalid());
                }
            } else {
                ((name, rest), modifier) = (split_name(after), "");
                if name.is_empty() {
                    out.push('$');
                    rest = after.strip_prefix('$').unwrap_or(after);
                    continue;
                }
            }
            let value = self.find(name, fallback);
            self.charge(value.as_ref().map_or(0, String::len))?;
            let (value, operation) = match modifier.strip_prefix(':') {
                Some(operation) => {
                    (value.filter(|value| !marks::plain(value).is_empty()), operation)
                }
                None => (value, modifier),
            };
            if value.is_none() && !operation.starts_with(['-', '+']) {
                self.uses.borrow_mut().unset.insert(name.to_owned());
            }
            let nested = |text| self.substitute(path, text, (fallback, brace), depth + 1);
            match (operation.split_at_checked(1), value) {
                (None, Some(value)) if modifier.is_empty() => out.push_str(&value),
                (None, None) if modifier.is_empty() => {
                    self.unset(path, name, "so it is empty; set it, or add it to .env");
                }
                (Some(("-" | "?", _)), Some(value)) => out.push_str(&value),
                (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => out += &nested(text)?,
                (Some(("+", _)), None) => {}
                (Some(("?", _)), None) if self.tolerates_unset => {}
                (Some(("?", text)), None) => {
                    let why = if text.is_empty() { "set it, or add it to .env" } else { text };
                    return Err(format!(
                        "the variable {name} is required: {}",
                        marks::plain(&nested(why)?)
                    ));
                }
                _ => return Err(invalid()),
            }
        }
        Ok(out + rest)
    }
}

/// Splits a variable's name from what follows it.
pub(crate) fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Compose does not count a brace right after an opening one. If the braces do not balance, it takes the line's last.
pub(crate) fn closing_brace(text: &str) -> Option<usize> {
    let (mut depth, mut is_skipped, mut last) = (1_usize, false, None);
    for (position, byte) in text.bytes().take_while(|byte| *byte != b'\n').enumerate() {
        if byte == b'}' {
            last = Some(position);
        }
        match (std::mem::take(&mut is_skipped), byte) {
            (false, b'{') => (depth, is_skipped) = (depth + 1, true),
            (false, b'}') if depth == 1 => break,
            (false, b'}') => depth -= 1,
            _ => {}
        }
    }
    last
}
